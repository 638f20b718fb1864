/* The sockets to other nodes: one queue of output for each, and a buffer in which its input is split into messages.
 *
 * Python and the fast paths append to the same queue, so messages leave in the order in which they were sent (ordering
 * rule 24).  A part of the queue either holds copies of messages or refers to memory, such as frames.  Python keeps
 * that memory alive if it queued the part, and otherwise as long as the link is blocked: the wait always flushes before
 * it returns.
 *
 * After a failure, the link drops all output and shuts down its input.  The socket is then readable, and the
 * wait reports the end of the link after the messages that the peer has already sent.
 *
 * The buffer does not wrap around.  It is empty after almost every read; otherwise the incomplete message moves to the
 * front.  A long payload bypasses the buffer: Python or a fast path names a sink, and the kernel writes the rest
 * there.  Only a payload for unallocated frames passes through the buffer, on its way into their file.
 */
#include "manager/links.h"
#include "common/signal_safe/os.h"
#include "manager/tls.h"

#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/sendfile.h>
#include <sys/socket.h>

#define HEADER_BYTES ((uint32_t)sizeof(struct dsm_header))
#define MOST_PARTS 512 /* in one system call */
/* How much to read beyond a long payload.  Another one usually follows, and its part in the buffer must be copied. */
#define AFTER_SINK_BYTES 4096
#define SEND_BUFFER_BYTES 32768 /* enough for most flushes, which then need neither malloc nor sendmsg */

struct dsm_part {
  struct dsm_part *next;
  const uint8_t *data; /* the bytes that have yet to be sent */
  uint64_t bytes;
  uint64_t cost;   /* its share of `unread` */
  int fd;          /* -1, or a file whose pages the socket can use without a copy ... */
  uint64_t offset; /* ... and the position of `data` in it */
  bool referenced;
  uint8_t own[];
};

struct dsm_pending_message {
  int node;
  struct dsm_header header;
  char payload[];
};

static void write_queue(struct dsm_link *link);

/* ---- all links ---- */

int dsm_links_configure(struct dsm_links *links, const struct dsm_header_limits *limits, uint64_t max_unread) {
  if (links->by_node) return -EALREADY;
  links->by_node = calloc(limits->nodes, sizeof *links->by_node);
  if (!links->by_node) return -ENOMEM;
  links->limits = *limits;
  links->max_unread = max_unread;
  return 0;
}

uint32_t *dsm_links_round(struct dsm_links *links) { return &links->round; }

void dsm_links_set_epoch(struct dsm_links *links, uint32_t epoch) { links->epoch = epoch; }

void dsm_links_clear(struct dsm_links *links) {
  EACH(it, links->pending) free(*it);
  free(links->pending.at);
  free(links->by_node);
  free(links->by_fd);
}

/* ---- messages without a link ---- */

void dsm_links_add_pending_message(struct dsm_links *links, int node, const struct dsm_header *header,
                                   const void *payload) {
  struct dsm_pending_message *message = malloc(sizeof *message + header->length);
  if (!message) abort(); /* the cluster recovers from a dead node, but not from a dropped message */
  *message = (struct dsm_pending_message){.node = node, .header = *header};
  if (header->length) memcpy(message->payload, payload, header->length);
  *APPEND(links->pending) = message;
}

int dsm_links_pending_message_node(const struct dsm_links *links) {
  return links->pending.count ? links->pending.at[0]->node : -1;
}

void dsm_links_settle_pending_messages(struct dsm_links *links, int node) {
  struct dsm_link *link = links->by_node[node];
  EACH(it, links->pending) {
    if ((*it)->node != node) continue;
    if (link) dsm_link_send(link, (const char *)&(*it)->header, (*it)->payload, (*it)->header.length);
    free(*it);
    *it = NULL;
  }
  REMOVE_IF(it, links->pending, !*it);
}

/* ---- opening and closing ---- */

int dsm_link_open(struct dsm_link *link, struct dsm_links *links, int fd, int epoll_fd, uint8_t *buffer,
                  uint32_t capacity) {
  if (capacity < HEADER_BYTES + DSM_INLINE_BYTES) return -EINVAL;
  *link = (struct dsm_link){.links = links, .fd = -1, .epoll_fd = epoll_fd, .node = -1, .blocked = true};
  link->buffer = buffer;
  link->capacity = capacity;
  link->tail = &link->queue;
  return fd < 0 ? 0 : dsm_link_attach(link, fd);
}

int dsm_link_attach(struct dsm_link *link, int fd) {
  struct dsm_links *links = link->links;
  if (fd < 0 || !links || link->fd >= 0) return -EINVAL;
  if (link->tls && link->capacity <= HEADER_BYTES + DSM_INLINE_BYTES + DSM_TLS_RECORD_BYTES) return -EINVAL;
  if ((uint32_t)fd >= links->fds) {
    uint32_t fds = 2 * (uint32_t)fd + 1;
    struct dsm_link **by_fd = realloc(links->by_fd, fds * sizeof *by_fd);
    if (!by_fd) return -ENOMEM;
    memset(by_fd + links->fds, 0, (fds - links->fds) * sizeof *by_fd);
    links->by_fd = by_fd;
    links->fds = fds;
  }
  links->by_fd[fd] = link;
  link->fd = fd;
  link->blocked = false;
  if (link->send_error) shutdown(fd, SHUT_RD); /* the wait then reports the failure */
  write_queue(link);
  return 0;
}

void dsm_link_set_node(struct dsm_link *link, int node) {
  struct dsm_links *links = link->links;
  if (!links) return;
  if (link->node >= 0) links->by_node[link->node] = NULL;
  link->node = (uint32_t)node < links->limits.nodes ? node : -1;
  if (link->node < 0) return;
  links->by_node[node] = link;
  dsm_links_settle_pending_messages(links, node); /* they are older than anything that Python will send */
}

static void drop_first(struct dsm_link *link) {
  struct dsm_part *part = link->queue;
  link->queue = part->next;
  if (!link->queue) link->tail = &link->queue;
  link->unread -= part->cost;
  link->referenced -= part->referenced;
  part->cost = 0;
  if (part != link->send_buffer) free(part);
}

static void drop_output(struct dsm_link *link, int error) {
  while (link->queue) drop_first(link);
  link->send_error = error;
  link->blocked = false;
}

void dsm_link_close(struct dsm_link *link) {
  if (!link->links) return;
  drop_output(link, EBADF);
  free(link->send_buffer);
  link->send_buffer = NULL;
  dsm_link_set_node(link, -1);
  struct dsm_link **at = &link->links->unflushed;
  while (*at && *at != link) at = &(*at)->next_unflushed;
  if (*at) *at = link->next_unflushed;
  if (link->fd >= 0) link->links->by_fd[link->fd] = NULL;
  link->links = NULL;
  link->tls = NULL;
}

/* ---- sending ---- */

static void fail(struct dsm_link *link, int error) {
  drop_output(link, error);
  /* Unless the connection itself has failed, the peer could keep sending forever. */
  if (error != EPIPE && error != ECONNRESET) link->ended = true;
  shutdown(link->fd, SHUT_RD);
}

/* Return a part at the end of the queue that has room for `own` more bytes, or NULL.  A part without bytes of its own
 * refers to other memory, so it is never the send buffer. */
static struct dsm_part *last_part(struct dsm_link *link, uint64_t own) {
  if (!link->send_buffer) {
    link->send_buffer = malloc(sizeof *link->send_buffer + SEND_BUFFER_BYTES);
    if (link->send_buffer) link->send_buffer->cost = 0;
  }
  struct dsm_part *buffer = link->send_buffer;
  bool fits = buffer && own && buffer->cost + own <= SEND_BUFFER_BYTES;
  if (fits && link->tail == &buffer->next) return buffer;
  struct dsm_part *part = fits && !buffer->cost ? buffer : malloc(sizeof *part + own);
  if (!part) return NULL;
  *part = (struct dsm_part){.data = part->own, .cost = sizeof *part, .fd = -1};
  *link->tail = part;
  link->tail = &part->next;
  link->unread += part->cost;
  return part;
}

/* Add `own` bytes to the queue, and return the part that ends with them.  NULL if the link has failed. */
static struct dsm_part *append(struct dsm_link *link, uint64_t own) {
  if (link->send_error) return NULL;
  struct dsm_part *part = last_part(link, own);
  if (!part) {
    fail(link, ENOMEM);
    return NULL;
  }
  part->bytes += own;
  part->cost += own;
  link->unread += own;
  link->is_urgent = true;
  if (!link->listed) {
    link->listed = true;
    link->next_unflushed = link->links->unflushed;
    link->links->unflushed = link;
  }
  return part;
}

void dsm_link_send(struct dsm_link *link, const char *header, const char *payload, uint64_t bytes) {
  struct dsm_part *part = append(link, HEADER_BYTES + bytes);
  if (!part) return;
  uint8_t *end = (uint8_t *)part->data + part->bytes;
  memcpy(end - bytes - HEADER_BYTES, header, HEADER_BYTES);
  memcpy(end - bytes - HEADER_BYTES + offsetof(struct dsm_header, round), &link->links->round, sizeof(uint32_t));
  if (bytes) memcpy(end - bytes, payload, bytes);
  link->messages_out++;
}

struct dsm_part *dsm_link_refer(struct dsm_link *link, const void *header, struct dsm_extent payload, uint64_t bytes) {
  dsm_link_send(link, header, NULL, 0);
  struct dsm_part *part = append(link, 0);
  if (!part) return NULL;
  part->data = payload.memory;
  part->fd = link->tls || link->fd < 0 ? -1 : payload.fd; /* a link without a socket may still get TLS */
  part->offset = payload.offset;
  part->bytes = bytes;
  return part;
}

void dsm_link_send_ref(struct dsm_link *link, const char *header, const char *payload, uint64_t bytes, _Bool counts) {
  struct dsm_part *part = dsm_link_refer(link, header, (struct dsm_extent){(void *)payload, -1, 0}, bytes);
  if (!part) return;
  part->referenced = true;
  link->referenced++;
  if (!counts) return;
  part->cost += bytes;
  link->unread += bytes;
}

void dsm_link_extend(struct dsm_link *link, const char *memory, uint64_t bytes) {
  struct dsm_part *part = append(link, 0);
  if (!part) return;
  part->data = (const void *)memory;
  part->bytes = bytes;
  part->cost += bytes;
  link->unread += bytes;
}

void dsm_link_copy_queued(struct dsm_link *link, const char *memory, uint64_t bytes) {
  for (struct dsm_part **at = &link->queue; *at; at = &(*at)->next) {
    uintptr_t start = (uintptr_t)(*at)->data;
    if (start >= (uintptr_t)memory + bytes || start + (*at)->bytes <= (uintptr_t)memory) continue;
    struct dsm_part *part = realloc(*at, sizeof *part + (*at)->bytes);
    if (!part) {
      fail(link, ENOMEM);
      return;
    }
    /* The part still counts as referenced, because Python releases payloads in order. */
    part->data = memcpy(part->own, part->data, part->bytes);
    part->fd = -1;
    *at = part;
    if (!part->next) link->tail = &part->next;
  }
}

/* Pass parts from the front of the queue to the kernel, and set their number.  Returns like send. */
static ssize_t offer_parts(struct dsm_link *link, size_t *count) {
  struct dsm_part *part = link->queue;
  *count = 1;
  if (part->fd >= 0) { /* sendfile has no MSG_NOSIGNAL, but Python ignores SIGPIPE */
    ssize_t sent = sendfile(link->fd, part->fd, &(off_t){(off_t)part->offset}, part->bytes);
    bool is_refused = !sent || (sent < 0 && (errno == EINVAL || errno == ENOSYS || errno == EPERM || errno == ENOMEM));
    if (!is_refused) return sent;
    part->fd = -1;
  }
  struct iovec vector[MOST_PARTS];
  for (*count = 0; part && part->fd < 0 && *count < MOST_PARTS; part = part->next) {
    vector[(*count)++] = (struct iovec){(void *)part->data, part->bytes};
  }
  if (link->tls) return dsm_tls_send(link->tls, vector, *count);
  int flags = part ? MSG_NOSIGNAL | MSG_MORE : MSG_NOSIGNAL;
  if (*count == 1) return send(link->fd, vector[0].iov_base, vector[0].iov_len, flags);
  return sendmsg(link->fd, &(struct msghdr){.msg_iov = vector, .msg_iovlen = *count}, flags);
}

/* Returns true if the kernel took everything that was offered. */
static bool write_parts(struct dsm_link *link) {
  size_t count;
  ssize_t sent = offer_parts(link, &count);
  if (sent < 0) {
    if (errno != EAGAIN && errno != EINTR) fail(link, errno);
    return false;
  }
  uint64_t rest = (uint64_t)sent;
  link->bytes_out += rest;
  for (; count && rest >= link->queue->bytes; count--) {
    rest -= link->queue->bytes;
    drop_first(link);
  }
  if (!count) return true;
  link->queue->data += rest;
  link->queue->offset += rest;
  link->queue->bytes -= rest;
  return false;
}

/* Send what fits, and watch for room in the socket as long as something is left. */
static void write_queue(struct dsm_link *link) {
  while (link->queue && write_parts(link)) continue;
  if (link->blocked == (link->queue != NULL)) return;
  link->blocked = !link->blocked;
  struct epoll_event event = {.events = link->blocked ? EPOLLIN | EPOLLOUT : EPOLLIN, .data.fd = link->fd};
  if (epoll_ctl(link->epoll_fd, EPOLL_CTL_MOD, link->fd, &event) != 0) fail(link, errno);
}

uint32_t dsm_link_flush(struct dsm_link *link) {
  if (!link->blocked) write_queue(link);
  if (link->blocked && link->unread > link->links->max_unread) fail(link, EOVERFLOW);
  return link->referenced;
}

static void flush_listed(struct dsm_links *links, bool only_urgent) {
  for (struct dsm_link **at = &links->unflushed, *link; (link = *at);) {
    if (only_urgent && !link->is_urgent) {
      at = &link->next_unflushed;
      continue;
    }
    *at = link->next_unflushed;
    link->listed = link->is_urgent = false;
    dsm_link_flush(link);
  }
  if (!links->unflushed) links->flush_at = 0;
}

void dsm_links_flush(struct dsm_links *links) { flush_listed(links, false); }

uint64_t dsm_links_flush_urgent(struct dsm_links *links, uint64_t now) {
  flush_listed(links, now < links->flush_at);
  return links->flush_at;
}

/* ---- receiving ---- */

/* Copy the next bytes of the long payload from the buffer to its sink. */
static void store(const struct dsm_link *link, const uint8_t *data, uint32_t bytes) {
  uint32_t at = link->length - link->missing;
  if (!link->sink) return;
  if (link->sink_fd >= 0 && pwrite(link->sink_fd, data, bytes, (off_t)(link->sink_offset + at)) == bytes) return;
  memcpy(link->sink + at, data, bytes);
}

static ssize_t read_vector(const struct dsm_link *link, struct iovec *vector, size_t count) {
  if (link->tls) return dsm_tls_receive(link->tls, vector, count);
  if (count == 1) return recv(link->fd, vector->iov_base, vector->iov_len, 0);
  return recvmsg(link->fd, &(struct msghdr){.msg_iov = vector, .msg_iovlen = count}, 0);
}

/* The bytes after the payload go to the front of the buffer. */
static ssize_t read_to_sink(struct dsm_link *link) {
  size_t beyond = link->tls ? AFTER_SINK_BYTES + DSM_TLS_RECORD_BYTES : AFTER_SINK_BYTES;
  if (link->sink && link->sink_fd < 0) {
    struct iovec vector[] = {{link->sink + (link->length - link->missing), link->missing}, {link->buffer, beyond}};
    return read_vector(link, vector, 2);
  }
  size_t most = link->missing + beyond < link->capacity ? link->missing + beyond : link->capacity;
  ssize_t count = read_vector(link, &(struct iovec){link->buffer, most}, 1);
  if (count > 0) store(link, link->buffer, count < link->missing ? (uint32_t)count : link->missing);
  if (count > link->missing) memmove(link->buffer, link->buffer + link->missing, (size_t)count - link->missing);
  return count;
}

static void receive(struct dsm_link *link) {
  link->end -= link->start;
  if (link->start && link->end) memmove(link->buffer, link->buffer + link->start, link->end);
  link->start = 0;
  struct iovec unused = {link->buffer + link->end, link->capacity - link->end};
  ssize_t count = link->missing ? read_to_sink(link) : read_vector(link, &unused, 1);
  if (count > 0) {
    uint32_t placed = count < link->missing ? (uint32_t)count : link->missing;
    link->missing -= placed;
    link->end += (uint32_t)count - placed;
    link->bytes_in += (uint64_t)count;
  } else if (!count || (errno != EAGAIN && errno != EINTR)) {
    link->receive_error = count ? errno : 0;
    link->ended = true;
  }
}

uint32_t dsm_link_transfer(struct dsm_link *link, uint32_t events) {
  if (events & (EPOLLIN | EPOLLHUP | EPOLLERR)) receive(link);
  if (!(events & EPOLLOUT)) return 0;
  uint32_t referenced = link->referenced;
  write_queue(link);
  return link->queue || (!referenced && !link->is_awaited) ? 0 : DSM_LINK_DRAINED;
}

enum dsm_header_flaw dsm_check_header(const struct dsm_header_limits *limits, const void *header) {
  struct dsm_header it;
  memcpy(&it, header, sizeof it);
  if (it.magic != DSM_WIRE_MAGIC) return DSM_BAD_MAGIC;
  if (it.version != limits->version) return DSM_BAD_VERSION;
  if (it.family >= LENGTH(limits->too_long) || !limits->too_long[it.family][it.kind]) return DSM_BAD_KIND;
  if (it.length >= limits->too_long[it.family][it.kind]) return DSM_BAD_LENGTH;
  return it.node < limits->nodes || it.family == DSM_FAMILY_METADATA ? DSM_NO_FLAW : DSM_BAD_NODE;
}

static bool peek_header(const struct dsm_link *link, struct dsm_header *header) {
  if (link->length || link->end - link->start < HEADER_BYTES) return false;
  memcpy(header, link->buffer + link->start, HEADER_BYTES);
  if (dsm_check_header(&link->links->limits, header)) return false;
  if (header->family != DSM_FAMILY_METADATA && link->links->write_events) add_relaxed(link->links->write_events, 1);
  if (link->node >= 0 && header->epoch > link->links->heard_epoch) link->links->heard_epoch = header->epoch;
  uint32_t *round = &link->links->round;
  if (!*round || precedes(*round, header->round)) *round = header->round;
  return true;
}

bool dsm_link_peek(const struct dsm_link *link, struct dsm_header *header) {
  return peek_header(link, header) && header->length <= link->end - link->start - HEADER_BYTES;
}

bool dsm_link_peek_long(const struct dsm_link *link, struct dsm_header *header) {
  return peek_header(link, header) && header->length > DSM_INLINE_BYTES && !dsm_link_peek(link, header);
}

uint32_t dsm_link_cut(struct dsm_link *link) {
  uint32_t news = link->ended ? DSM_LINK_ENDED : 0;
  if (link->missing) return news;
  if (link->length) {
    link->length = 0;
    link->messages_in++;
    news |= DSM_LINK_RECEIVED;
  }
  struct dsm_header header = {0};
  for (link->first = link->start; dsm_link_peek(link, &header); link->start += HEADER_BYTES + header.length) {
    link->messages_in++;
    news |= DSM_LINK_MESSAGES;
  }
  if (link->end - link->start < HEADER_BYTES) return news;
  bool needs_python = dsm_check_header(&link->links->limits, &header) || header.length > DSM_INLINE_BYTES;
  return needs_python ? news | DSM_LINK_HEADER : news;
}

void dsm_link_begin(struct dsm_link *link, uint32_t length) {
  link->start += HEADER_BYTES;
  link->length = link->missing = length;
  link->sink = NULL;
}

void dsm_link_sink(struct dsm_link *link, char *payload, int fd, uint64_t offset) {
  link->sink = payload;
  link->sink_fd = fd;
  link->sink_offset = offset;
  if (!link->missing) return; /* the buffer already holds later messages */
  uint32_t held = link->end - link->start;
  store(link, link->buffer + link->start, held);
  link->missing -= held;
  link->start = link->end;
}
