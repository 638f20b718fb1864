"""Limits on memory, time and counts.  The assertions at the end check that the limits are consistent."""

import os

#: Smallest page size that a program can ask for, in bytes.
MIN_PAGE_BYTES = 4096
#: Size in bytes of an operating system page.  The smaller page sizes are rounded up to it.
OS_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
#: Largest page size of a region, in bytes.
MAX_PAGE_BYTES = 2 * 1024 * 1024
#: Maximum number of nodes in a cluster, including those that have left.
MAX_NODES = 1024
#: The same for a cluster with replicas, whose heartbeats and recovery involve every pair of nodes.
MAX_REPLICATED_NODES = 64
#: The highest rank of a worker.
MAX_RANK = 2**31 - 1
#: Timeouts longer than this (30 years) mean no limit, because their nanoseconds might not fit into 64 bits.
MAX_TIMEOUT_S = 1e9
#: Maximum number of workers that can be attached to one node at the same time.
MAX_WORKERS_PER_NODE = 256
#: Maximum number of threads in one worker that can be waiting for page faults and calls at the same time.
SLOTS_PER_WORKER = 256
#: Maximum length of the name of a region, lock, barrier or atomic, in bytes of UTF-8.
MAX_NAME_BYTES = 255
#: A worker keeps this many recently used synchronization objects of each kind open without a handle.
RECENT_SYNC_OBJECTS = 4096
#: Maximum number of dimensions of a numpy array.
MAX_DIMENSIONS = 64

#: The address range for regions.  Linux on x86-64 loads executables below this range and libraries above it,
#: even with maximum randomization (vm.mmap_rnd_bits=32).  On aarch64, it loads both above it.
ADDRESS_LOW = 0x6600_0000_0000
ADDRESS_HIGH = 0x6E00_0000_0000
#: Regions start at multiples of this size (a huge page) and are at least this far apart.
ADDRESS_ALIGNMENT = 2 * 1024 * 1024
#: Maximum size of a region in bytes: half of the range, because each cluster places its first region at a
#: random address in the lower half.
MAX_REGION_BYTES = (ADDRESS_HIGH - ADDRESS_LOW) // 2 - 2 * ADDRESS_ALIGNMENT
#: Maximum number of regions that a cluster can ever create; a number must fit into a message's header.
MAX_REGIONS = 2**32 - 1
#: Regions of up to this many bytes share arenas, once so many with their consistency have their own files.
MAX_PACKED_BYTES, UNPACKED_REGIONS = 256 * 1024, 128
#: Sizes in bytes of the first and the largest arena for one kind of region.
MIN_ARENA_BYTES, MAX_ARENA_BYTES = 4 << 20, 256 << 20
#: How often a worker that has stale views checks whether they are gone, in seconds.
STALE_VIEW_CHECK_S = 0.2
#: How many seconds a new region that does not fit waits for the addresses of destroyed ones.
ADDRESS_WAIT_S = 5.0

#: Size in bytes of a block of pages that share an arbiter.  A request never crosses the end of a block.
DIRECTORY_BLOCK_BYTES = 1024 * 1024
#: Maximum number of bytes that a prefetch or pin can have requested but not yet received.
BULK_WINDOW_BYTES = 8 * 1024 * 1024
#: Maximum number of bytes of pages in one data message.
MAX_DATA_BYTES = MAX_PAGE_BYTES
#: Maximum payload of a page report, or of a synchronization message without its values.
MAX_REPORT_BYTES = 4 * 1024 * 1024
#: A barrier is lent once the same workers have met this many times in a row, unless it has too many parties.
#: The job's barrier gets its first loan after one round.
BARRIER_STREAK, MAX_TREE_PARTIES = 3, 32767
#: Maximum number of children of a node in the tree of a tree barrier (`struct dsm_tree` has room for 8).
BARRIER_FANOUT = 8
#: Maximum size of the value that a party brings to a barrier, and of all values of a round (values.h).
MAX_VALUE_BYTES, MAX_ROUND_BYTES = 16 * 1024, 2 * 1024 * 1024
#: Collective operations need up to this much of a round buffer for each rank.
ROUND_BYTES_PER_RANK = 256
MAX_COLLECTIVE_RANKS = MAX_ROUND_BYTES // ROUND_BYTES_PER_RANK
#: The round buffer of a group has at most this size, unless its ranks need more.
GROUP_ROUND_BYTES = 256 * 1024
#: Maximum size in bytes of a control message on a node's local socket.
MAX_CONTROL_BYTES = 128 * 1024
#: Maximum number of rows in one answer to a request for the page table, across all nodes.
MAX_ROWS = 32 * 1024
#: Maximum size in bytes of the payload of a join request, which is an address.
MAX_JOIN_BYTES = 1024
#: Maximum size in bytes of the payload of a metadata message between nodes.
MAX_METADATA_BYTES = 16 * 1024 * 1024

#: A node keeps a page for at least this long after a waiting thread receives it (Δ in the Mirage system).
HOLD_NS = 50_000
#: The longest time that a node keeps a page because the faulting instruction also needs another page.
HOLD_WAIT_MAX_NS = 1_000_000_000
#: The longest turn of a thrashing node.  A pause without any fault also ends after this time.
TURN_MAX_NS = 500_000_000
#: The longest time that a node waits for its turn.
TURN_WAIT_MAX_NS = 2_000_000_000
#: How long a revocation waits for a worker to map a page that it was granted.  The worker may be stopped.
UNAPPLIED_MAX_NS = 50_000_000

#: A thread waits for announced pages until none has arrived for this long.  A node keeps relayed pages for
#: this long per 4 MiB after their arrival, and at most 25 times as long.
PREFETCH_PATIENCE_NS = 20_000_000

#: An owner declines a remote store that has taken longer than this to arrive.
REMOTE_STORE_NS = 250_000_000
#: The requester treats a store as expired after this long.  The margin covers clock drift.
REMOTE_EXPIRY_NS = REMOTE_STORE_NS + 25_000_000

#: Allowed range of `max_staleness` with ``consistency="bounded"``.
MIN_STALENESS_NS = 5_000_000
MAX_STALENESS_NS = 3_600 * 1_000_000_000
#: Workers begin to revoke access to a copy when 1/`EXPIRY_GUARD_PART` of the copy's lifetime is left.
EXPIRY_GUARD_PART = 8
#: If a request for a copy is not answered within this time, it is repeated, because the owner may have died.
READ_RETRY_NS = 250_000_000

#: How long a worker or manager polls for a message before it sleeps.
SPIN_NS = 100_000
#: Number of memory maps that dsm leaves for the program.  When only this many are free, dsm merges some of
#: its own maps.
VMA_RESERVE = 4096

#: The default of DSM_JOIN_TIMEOUT: how many seconds a rank waits for the other hosts of its job.
RENDEZVOUS_TIMEOUT_S = 25.0
#: The maximum of DSM_JOIN_TIMEOUT.  Other jobs delete join token files that are older.
MAX_RENDEZVOUS_S = 24 * 3600.0
#: How many seconds all workers may be blocked while some assign `Node.step` (DSM_DEADLOCK_TIMEOUT).
DEADLOCK_TIMEOUT_S = 30.0
#: How long the end of a job waits for its profile.
PROFILE_TIMEOUT_S = 30.0
#: Nodes with lower numbers connect to each other when they join.  Other links open on first use.
MESH_NODES = 64
#: How many seconds a peer has to complete the handshake.
HANDSHAKE_TIMEOUT_S = 5.0
#: A peer is considered lost if its host does not answer for this many seconds.
PEER_SILENCE_S = 15
#: How many seconds a thread waits for a page before it gets `PageTimeoutError`, and how many times the
#: manager checks for the timeout during this period.  The period is longer than `PEER_SILENCE_S`, so that the
#: loss of a host is reported as `PageLostError`.
PAGE_TIMEOUT_S = 30.0
PAGE_TIMEOUT_PARTS = 8
#: Maximum number of connections to a manager that have not been authenticated yet.
MAX_HALF_OPEN = 128
#: Maximum number of authenticated nodes that can be waiting for their turn to join.
MAX_JOINING = MAX_NODES
#: How many seconds a node has to send its join request after its authentication proof, and to become ready
#: after its welcome.
JOIN_TIMEOUT_S = 10.0
#: How many seconds a joining node waits for its turn.  The wait is long because a node ahead of it may hang.
JOIN_WAIT_S = 3 * JOIN_TIMEOUT_S
#: Maximum number of bytes that a manager buffers for a peer that is not reading its messages.  Pages are not
#: copied into the buffer.
MAX_UNREAD_BYTES = 64 * 1024 * 1024
#: How many seconds the release of a lease waits for workers to unmap it.  Stopped workers never answer.
LEASE_RELEASE_WAIT_S = 1.0
#: A search for a lease ignores a lease server that has not sent a message for this many seconds.
LEASE_SERVER_WAIT_S = 10.0
#: Maximum number of connections on a node's local socket from processes that have not attached.
MAX_UNATTACHED = 256
#: Maximum number of unanswered requests that a manager reads from one worker on the local socket.
MAX_UNANSWERED = 1024
#: Maximum number of connections, or of requests from one worker, that the loop handles in one round.
FAIR_SHARE = 32

#: Maximum number of connections to a lease server, and of leases on it.  Each lease needs about 1 KiB in
#: addition to its memory.
MAX_LEASE_CONNECTIONS = 1024
MAX_SERVER_LEASES = 256 * 1024
#: Limits on the messages of a lease server: the number of bytes that one request can transfer, the number of
#: rows in one list, and the length of an error message in bytes.
MAX_LEASE_TRANSFER_BYTES = 1 << 40
MAX_LEASE_ROWS = 1024
MAX_LEASE_ERROR_BYTES = 1024
#: How many bytes a lease server reads from or writes to one connection before it serves the next one.
LEASE_BURST_BYTES = 1024 * 1024
#: Answers to a GET are copied if they are at most this large; larger ones are sent directly from the lease's
#: memory.
LEASE_COPY_BYTES = 64 * 1024
#: Once a connection has this many bytes of unread answers, the server stops handling its requests.
MAX_LEASE_UNREAD_BYTES = 512 * 1024
#: How many bytes of ended leases a server zeroes in one iteration of its event loop.
LEASE_CLEAN_BYTES = 8 * 1024 * 1024
#: How many seconds a client can pause a transfer while other clients are waiting for it.
LEASE_LINGER_S = 1.0
#: Limits on a lease server's access to leases of its cluster: how many it can have open at a time, how many
#: bytes one request can transfer, and how many bytes the server can buffer in total.
MAX_FOREIGN_LEASES = 256
MAX_FOREIGN_TRANSFER_BYTES = 256 * 1024 * 1024
MAX_FOREIGN_BYTES = 2 * MAX_FOREIGN_TRANSFER_BYTES

#: Versioned pages: the default and the largest length of a page, and what bookkeeping adds to each page.
DEFAULT_PAGE_LENGTH = 4096
MAX_PAGE_LENGTH = 4 * 1024 * 1024
PAGE_OVERHEAD_BYTES = 256
#: Default size of a client's cache for one table.
PAGE_CACHE_BYTES = 64 * 1024 * 1024
#: How long a client may use a cached page without asking.  A stopped client can delay a writer this long.
COPY_EXPIRY_S = 0.5
#: Defaults for how long a thread waits for a locked page, and how long it may keep others waiting.
PAGE_LOCK_TIMEOUT_S = 30.0
PAGE_LOCK_DURATION_S = 10.0
#: How many pages a transaction can read and write, how many bytes it can write, and how often it is tried.
MAX_TRANSACTION_PAGES = 4096
MAX_TRANSACTION_BYTES = 16 * 1024 * 1024
TRANSACTION_ATTEMPTS = 64
#: The store: its largest message, its number of connections, how often it checks deadlines, and how long a
#: worker waits while it is silent.
MAX_STORE_FRAME_BYTES = MAX_TRANSACTION_BYTES + 64 * MAX_TRANSACTION_PAGES
MAX_STORE_CONNECTIONS = 16384
STORE_TICK_S = 0.01
STORE_TIMEOUT_S = 30.0
#: With etcd: how many requests of one connection can be on their way to the store's leader.
STORE_FORWARDED_REQUESTS = 16

#: Data objects: the size of the metadata, and of the description of the fields.
MAX_OBJECT_META_BYTES = 64 * 1024 - 1
MAX_OBJECT_SCHEMA_BYTES = 256 * 1024
#: How many objects, pools and type tags a cluster can have.  The first limit also applies to names.
MAX_OBJECTS = 1 << 20
MAX_OBJECT_POOLS = 256
MAX_OBJECT_TAGS = 1024
#: How many names or released references fit into one message.
OBJECT_BATCH = 8192
#: The store relays objects in pieces of this size, and limits the bytes in flight to each process.
OBJECT_PIECE_BYTES = 1024 * 1024
MAX_RELAYED_BYTES = 256 * OBJECT_PIECE_BYTES
#: The most pieces that the tasks of an asyncio client have in flight.
OBJECT_PIECES_IN_FLIGHT = 16
#: In a lazy pool without a limit, an object of this size gets its own pages.
OBJECT_DIRECT_BYTES = 64 * 1024 * 1024
#: A get of this size streams from the object's node.  If the node is silent this long, it fetches pages.
OBJECT_STREAM_BYTES = 4 * 1024 * 1024
OBJECT_STREAM_TIMEOUT_S = 2.0
#: The most threads that run a process's one-sided operations.
OBJECT_TRANSFER_THREADS = 8

assert MAX_PAGE_BYTES % OS_PAGE_BYTES == 0
assert DIRECTORY_BLOCK_BYTES <= MAX_DATA_BYTES
assert BULK_WINDOW_BYTES >= 2 * DIRECTORY_BLOCK_BYTES, "one request is in progress while another is answered"
assert MAX_NODES < 1 << 14, "an owner and its mark for lost pages fit into a signed 16-bit number"
assert MAX_REPLICATED_NODES <= 64, "the writers of a page with backup batches are one 64-bit word"
assert ADDRESS_LOW % ADDRESS_ALIGNMENT == 0 and ADDRESS_HIGH % ADDRESS_ALIGNMENT == 0
assert PAGE_TIMEOUT_S > PEER_SILENCE_S
assert HANDSHAKE_TIMEOUT_S <= JOIN_TIMEOUT_S < JOIN_WAIT_S
assert MAX_METADATA_BYTES < MAX_UNREAD_BYTES
assert MIN_STALENESS_NS < MAX_STALENESS_NS < 1 << 62, "a copy's remaining time fits into 64 bits"
assert LEASE_COPY_BYTES < MAX_LEASE_UNREAD_BYTES, "a copied answer fits into the buffer"
assert MAX_FOREIGN_TRANSFER_BYTES <= MAX_FOREIGN_BYTES, "there is enough memory for the largest request"
assert HOLD_NS < UNAPPLIED_MAX_NS < HOLD_WAIT_MAX_NS

# -- companies -----------------------------------------------------------------------------------------------

#: With replicas, backups take over from a node that has been silent for this long (DSM_FAILURE_TIMEOUT).
FAILURE_TIMEOUT_S = 1.4
#: Maximum number of backups that an array or a cluster can ask for.
MAX_REPLICAS = 7
#: Maximum size of one change that a leader sends to its backups.  A whole transaction must fit.
MAX_CHANGE_BYTES = 2 * MAX_TRANSACTION_BYTES
#: A member of a chain stops sending while this many bytes are unacknowledged.
CHAIN_WINDOW_BYTES = 4 * 1024 * 1024
#: A leader sends this many bytes of a snapshot at a time.
FILL_STEP_BYTES = 1024 * 1024
#: Once a node has saved this many bytes that may have older backups elsewhere, it asks to free those.
SUPERSEDED_BYTES = 1024 * 1024

#: The lowest memory limit.  One instruction can need several of the largest pages, and their twins.
MIN_MEMORY_BYTES = 16 << 20

#: When a heap allocates its memory: when it is created, or when it is first used.
HEAP_KINDS = ("eager", "lazy")
#: How a heap allocates blocks: from the extents of a pool, or each in its own region.
HEAP_MANAGERS = ("pooled", "direct")
#: Consistency models that a heap can use.
HEAP_CONSISTENCIES = ("sequential", "release")
