/* Random streams through the manager's wait, for test_link_steps.py.  This program plays Python, a worker and the peer.
 *
 * The peer sends numbered messages in random pieces, and the worker posts numbered calls.  Two fast paths take some of
 * them.  Each message is echoed by the side that handles it.  All items must be handled in order, and
 * the peer must get back exactly what it sent.  Some streams end with a damaged header.  The paths also begin to
 * receive long payloads, which Python may adopt halfway, and they interrupt the wait between two passes.
 */
#include "common/shared.h"
#include "common/signal_safe/os.h"
#include "manager/links.h"

#include <assert.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/socket.h>

enum { HEADER = 48, MESSAGES = 60, LONGEST = 200000, CAPACITY = HEADER + DSM_INLINE_BYTES, PEER = 1, EPOCH = 9 };

static uint8_t stream[MESSAGES * (HEADER + LONGEST) + HEADER], echo[sizeof stream];
static uint32_t starts[MESSAGES + 1], messages_seen, calls_seen, calls_posted, taken;
static uint32_t payloads_taken, payloads_adopted, advised;
static uint64_t alarm_time;
static char *sink;
static int file_fd; /* the paths receive into this file, or into its map */
static char *file_map;
static int stream_fd, empty_fd; /* a copy of the stream to send from, and a file for which that fails */

static uint32_t below(uint32_t limit) { return (uint32_t)random() % limit; }
static uint32_t some_size(void) { return below(8) ? below(below(2) ? 3 : 200) : below(LONGEST + 1); }

static int memory_file(uint64_t bytes) {
  int fd = memfd_create("steps", 0);
  assert(ftruncate(fd, (off_t)bytes) == 0);
  return fd;
}

/* A record is whether the item was a message, and the low byte of its number. */
static bool take(struct dsm_path *path, bool is_message, uint64_t number) {
  if (below(2)) return false;
  assert((uint8_t)number == (uint8_t)(is_message ? messages_seen++ : calls_seen++));
  taken++;
  dsm_path_needs_take_back(path);
  if (!below(10)) dsm_path_alert(path);
  return true;
}

static bool on_event(struct dsm_path *path, const struct dsm_event *event) { return take(path, false, event->a); }

static bool on_message(struct dsm_path *path, uint32_t sender, const struct dsm_header *header,
                       const uint8_t *payload) {
  assert(sender == PEER && dsm_path_reaches(path, PEER) && !dsm_path_reaches(path, 0) && !dsm_path_reaches(path, 99));
  if (!take(path, true, header->request)) return false;
  struct dsm_header reply = {.family = 1, .length = header->length, .request = header->request};
  uint32_t at = starts[header->request] + HEADER;
  const int files[] = {stream_fd, stream_fd, -1, empty_fd};
  if (below(4)) {
    dsm_path_send(path, sender, &reply, payload ? payload : (uint8_t *)sink);
  } else {
    dsm_path_send_frames(path, sender, &reply, (struct dsm_extent){stream + at, files[below(4)], at});
  }
  payloads_taken += !payload;
  return true;
}

static struct dsm_extent on_header(struct dsm_path *path, uint32_t sender, const struct dsm_header *header) {
  assert(sender == PEER && header->request == messages_seen && header->length > DSM_INLINE_BYTES);
  uint32_t offset = below(LONGEST);
  sink = below(2) ? NULL : file_map + offset;
  const int descriptors[] = {-1, file_fd, file_fd, INT32_MAX}; /* writing to the last one fails */
  return (struct dsm_extent){sink, descriptors[below(4)], offset};
}

static uint64_t on_pass(struct dsm_path *path) {
  assert(!path->paths->to_python);
  if (alarm_time ? dsm_now() >= alarm_time : !below(50)) dsm_path_alert(path);
  if (!below(20)) dsm_path_ask_advice(path);
  return alarm_time;
}

/* Like ControlBlock.wait. */
static int wait_and_advise(struct dsm_control_block *control_block, struct dsm_wait *wait, int epoll,
                           int64_t timeout_ns) {
  int found = dsm_control_block_wait(control_block, wait, epoll, 0, timeout_ns);
  for (; wait->wants_advice; advised++) {
    assert(!found && !wait->ready_count);
    found = dsm_control_block_continue(control_block, wait);
  }
  return found;
}

/* Like Link.adopt_payload. */
static void adopt(struct dsm_link *link) {
  link->receiver = NULL;
  dsm_link_sink(link, sink, -1, 0);
  payloads_adopted++;
}

/* Check and echo the next message.  Returns its size. */
static uint32_t deliver(struct dsm_link *link, const void *payload) {
  assert(messages_seen < MESSAGES);
  const char *sent = (char *)stream + starts[messages_seen];
  uint32_t length = starts[messages_seen + 1] - starts[messages_seen] - HEADER;
  assert(!payload || !memcmp(payload, sent + HEADER, length));
  if (below(2)) {
    dsm_link_send(link, sent, sent + HEADER, length);
  } else {
    dsm_link_send_ref(link, sent, sent + HEADER, length, below(2));
  }
  if (!below(4)) dsm_link_flush(link);
  if (!below(4)) dsm_link_copy_queued(link, (char *)stream, sizeof stream);
  messages_seen++;
  return HEADER + length;
}

/* Returns true at the damaged header. */
static bool handle(struct dsm_link *link, uint32_t news) {
  assert(!(news & DSM_LINK_ENDED));
  if (news & DSM_LINK_RECEIVED) {
    deliver(link, sink);
    if ((uintptr_t)sink - (uintptr_t)file_map >= LONGEST) free(sink);
  }
  for (uint32_t at = link->first; news & DSM_LINK_MESSAGES && at < link->start;) {
    assert(!memcmp(link->buffer + at, stream + starts[messages_seen], HEADER));
    at += deliver(link, link->buffer + at + HEADER);
  }
  if (!(news & DSM_LINK_HEADER)) return false;
  if (messages_seen == MESSAGES) return true;
  uint32_t length = starts[messages_seen + 1] - starts[messages_seen] - HEADER;
  dsm_link_begin(link, length);
  dsm_link_sink(link, sink = below(4) ? malloc(length) : NULL, -1, 0);
  return false;
}

static void write_stream(void) {
  for (uint32_t i = 0; i <= MESSAGES; i++) {
    uint32_t length = below(30) ? some_size() : DSM_INLINE_BYTES + below(2);
    struct dsm_header header = {DSM_WIRE_MAGIC, 1, 1, .epoch = EPOCH, .length = length, .request = i};
    memcpy(stream + starts[i], &header, HEADER);
    if (i < MESSAGES) starts[i + 1] = starts[i] + HEADER + length;
  }
  const int checked[] = {0, 1, 2, 3, 4, 7, 15};
  stream[starts[MESSAGES] + checked[below(7)]] ^= 1 + below(255);
  assert(pwrite(stream_fd, stream, starts[MESSAGES], 0) == starts[MESSAGES]);
}

/* Post a call without a reply and then one with a reply, in slots of the opposite order. */
static void post(struct dsm_node_control_block *node, struct dsm_worker_control_block *worker) {
  for (int slot = 1; slot >= 0; slot--) {
    worker->slots[slot].op = DSM_OP_CALL | (slot ? DSM_OP_NO_REPLY : 0);
    worker->slots[slot].a = calls_posted++;
  }
  worker->pending[0] = 3;
  node->doorbell++;
}

int main(int argc, char **argv) {
  int node_fd = memory_file(dsm_node_control_block_bytes()), worker_fd = memory_file(dsm_worker_control_block_bytes());
  struct dsm_node_control_block *node = dsm_map_file(node_fd, sizeof *node, true);
  struct dsm_worker_control_block *worker = dsm_map_file(worker_fd, sizeof *worker, true);
  struct dsm_control_block *control_block = dsm_control_block_new(node_fd, eventfd(0, 0));
  struct dsm_links *links = dsm_control_block_links(control_block);
  struct dsm_path first = {.event = on_event, .message = on_message, .header = on_header, .pass = on_pass};
  struct dsm_path second = first;
  assert(argc == 2 && !dsm_control_block_add(control_block, 0, worker_fd, -1));
  assert(!dsm_control_block_add_path(control_block, &first) && !dsm_control_block_add_path(control_block, &second));
  const struct dsm_header_limits limits = {.version = 1, .nodes = 4, .too_long[1][0] = LONGEST + 1};
  assert(!dsm_links_configure(links, &limits, UINT64_MAX));
  dsm_links_set_epoch(links, EPOCH);
  stream_fd = memory_file(sizeof stream);
  empty_fd = memory_file(0);
  file_fd = memory_file(2 * LONGEST);
  file_map = dsm_map_file(file_fd, 2 * LONGEST, true);
  uint64_t events[16];
  uint32_t ready[2];
  struct dsm_wait wait = {.events = events, .ready = ready, .max_events = 2, .max_ready = 1};
  int epoll = epoll_create1(0), ends[2];
  for (size_t i = 0; i < sizeof stream; i += 61) stream[i] = (uint8_t)below(256);

  for (int round = atoi(argv[1]); round; round--) {
    write_stream();
    assert(!socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends));
    assert(!epoll_ctl(epoll, EPOLL_CTL_ADD, ends[0], &(struct epoll_event){EPOLLIN, {.fd = ends[0]}}));
    struct dsm_link *link = malloc(sizeof *link);
    assert(!dsm_link_open(link, links, ends[0], epoll, malloc(CAPACITY), CAPACITY));
    dsm_link_set_node(link, PEER);
    uint32_t total = starts[MESSAGES] + (below(3) ? 0 : HEADER), sent = 0, echoed = 0;
    messages_seen = 0;
    for (bool refused = false; echoed < total && !refused;) {
      uint32_t piece = some_size();
      ssize_t count = write(ends[1], stream + sent, piece < total - sent ? piece : total - sent);
      if (count > 0) sent += count;
      if (calls_seen == calls_posted && !below(4)) post(node, worker);
      uint32_t before = taken;
      int found = wait_and_advise(control_block, &wait, epoll, 0);
      assert(wait.has_records == (taken != before));
      if (link->receiver && (wait.ready_count || !below(8))) adopt(link);
      for (int i = 0; i < found; i++) assert(events[8 * i + 4] == calls_seen++);
      assert(calls_seen == calls_posted || (!found && !wait.ready_count)); /* a pass may end the wait first */
      refused = wait.ready_count && handle(link, ready[1]);
      if (!below(3) && (count = read(ends[1], echo + echoed, some_size())) > 0) echoed += count;
    }
    assert(messages_seen == MESSAGES && link->messages_in == MESSAGES && link->messages_out == MESSAGES);
    assert(echoed <= starts[MESSAGES] && !memcmp(echo, stream, echoed));
    dsm_link_close(link);
    assert(!link->unread && !link->referenced && !dsm_path_reaches(&first, PEER));
    free(link->buffer);
    free(link);
    close(ends[0]);
    close(ends[1]);
  }
  assert(taken && payloads_taken && payloads_adopted && advised);

  /* A wait that would sleep for an hour calls the hook again at its deadline. */
  alarm_time = dsm_now() + 2000000;
  while (dsm_now() < alarm_time) wait_and_advise(control_block, &wait, epoll, INT64_C(3600000000000));
  dsm_control_block_free(control_block);
}
