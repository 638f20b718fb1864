/* The decisions of the short path for pages (docs/internals/short-path.md).
 *
 * These functions make the same decisions as the coherence engine, for single pages that the engine has not reserved.
 * They do no I/O: they change the engine's page table and list effects, which shortio.c performs and the simulator
 * compares with the engine's.  A function that returns false has left its event to the engine.
 *
 * An *operation* is the work for one page between two events: a fault or request starts it, and an answer or the
 * workers' acknowledgement ends it.  The page table changes only at the end.  So the engine can adopt an unfinished
 * operation by handling its first event again (ordering rule 49).
 */
#include "short.h"
#include "os.h"
#include "shared.h"

/* As in dsm/coherence: messages.py, states.py, copysets.py and hold.py. */
enum { GET = 1, FETCH = 3, INVALIDATE = 4, INVALIDATED = 5, DATA = 6, GRANT = 7, CONFIRM = 8 };
enum { WRITE = 1, HAVE = 2, FRESH = 4, MUST_CONFIRM = 16 };
enum { INVALID, SHARED, EXCLUSIVE };
enum { NODES = 63, REGION_SHIFT = 44 };

#define LENGTH(array) (sizeof(array) / sizeof *(array))
#define BIT(node) (UINT64_C(1) << (node))

/* ---- regions ---- */

static struct dsm_short_region **place_of(struct dsm_short *path, uint64_t number) {
  struct dsm_short_region **place = &path->regions[number % LENGTH(path->regions)];
  while (*place && (*place)->number != number) place = &(*place)->next;
  return place;
}

struct dsm_short_region *dsm_short_find(struct dsm_short *path, uint64_t number) { return *place_of(path, number); }

void dsm_short_add(struct dsm_short *path, struct dsm_short_region *region) {
  *place_of(path, region->number) = region;
}

void dsm_short_remove(struct dsm_short *path, struct dsm_short_region *region) {
  *place_of(path, region->number) = region->next;
}

void dsm_short_reserve(struct dsm_short_region *region, uint64_t page, uint64_t count, uint8_t reason, bool on) {
  uint8_t *bytes = region->reserved + page;
  for (uint64_t i = 0; i < count; i++) bytes[i] = (uint8_t)(on ? bytes[i] | reason : bytes[i] & ~reason);
}

/* Return the region if an operation for this page may start.  The log keeps room for all operations to end. */
static struct dsm_short_region *available(struct dsm_short *path, uint64_t number, uint64_t page) {
  struct dsm_short_region *region = *place_of(path, number);
  if (!region || region->closed || page >= region->pages || region->reserved[page]) return NULL;
  if (region->has_interned && region->copysets[page] >> NODES) return NULL; /* only the engine can read this copyset */
  if (path->operation_count == LENGTH(path->operations)) return NULL;
  return path->record_count + path->operation_count + 2 <= LENGTH(path->records) ? region : NULL;
}

/* Placement.directory and Homes.directory. */
static uint32_t directory_of(const struct dsm_short_region *region, uint64_t page) {
  if (region->homes && region->homes[page]) return region->homes[page] - 1u;
  uint64_t run = page / region->run_pages;
  if (region->first_touch) run = run * 0x9E3779B1u >> 7;
  return region->members[run % region->member_count];
}

static bool is_peer(const struct dsm_short *path, uint64_t node) {
  return node < NODES && node != path->node && !(path->dead & BIT(node));
}

static uint64_t key_of(uint64_t region, uint64_t page) { return region << REGION_SHIFT | page; }

/* ---- operations, effects and records ---- */

static struct dsm_operation *begin(struct dsm_short *path, struct dsm_short_region *region,
                                   const struct dsm_short_message *asked, uint32_t awaits) {
  struct dsm_operation *operation = &path->operations[path->operation_count++];
  *operation = (struct dsm_operation){.region = region, .asked = *asked, .awaits = awaits};
  region->reserved[asked->page] = DSM_RESERVED_OPERATION;
  return operation;
}

/* The page of a fault stays reserved, because the engine has yet to learn of its hold time. */
static void end(struct dsm_short *path, struct dsm_operation *operation) {
  if (operation->awaits != DSM_AWAITS_PAGE) operation->region->reserved[operation->asked.page] = 0;
  memmove(operation, operation + 1,
          (size_t)(path->operations + --path->operation_count - operation) * sizeof *operation);
}

static struct dsm_operation *answered_by(struct dsm_short *path, const struct dsm_short_message *answer,
                                         uint32_t awaits) {
  for (struct dsm_operation *operation = path->operations; operation < path->operations + path->operation_count;
       operation++) {
    const struct dsm_short_message *asked = &operation->asked;
    if (asked->region != answer->region || asked->page != answer->page || answer->count != 1) continue;
    return operation->awaits == awaits && asked->request == answer->request && asked->node == answer->node ? operation
                                                                                                           : NULL;
  }
  return NULL;
}

static struct dsm_short_effect *effect(struct dsm_short *path, const struct dsm_operation *operation, uint32_t kind,
                                       uint64_t argument) {
  struct dsm_short_effect *next = &path->effects[path->effect_count++];
  *next = (struct dsm_short_effect){kind, argument, operation->region, operation->asked};
  return next;
}

static struct dsm_short_message *tell(struct dsm_short *path, const struct dsm_operation *operation, uint32_t node,
                                      uint32_t kind, uint32_t flags) {
  uint32_t how = kind == DATA ? DSM_DO_SEND_PAGE : kind == CONFIRM ? DSM_DO_SEND_LATER : DSM_DO_SEND;
  struct dsm_short_message *message = &effect(path, operation, how, node)->message;
  message->kind = kind;
  message->flags = flags;
  return message;
}

static struct dsm_short_record *record(struct dsm_short *path, const struct dsm_operation *operation, uint32_t kind) {
  struct dsm_short_record *next = &path->records[path->record_count++];
  *next = (struct dsm_short_record){.kind = kind, .region = operation->asked.region, .page = operation->asked.page};
  return next;
}

void dsm_short_reset(struct dsm_short *path) {
  while (path->operation_count) end(path, &path->operations[path->operation_count - 1]);
  for (uint32_t i = 0; i < path->record_count; i++) {
    (*place_of(path, path->records[i].region))->reserved[path->records[i].page] = 0;
  }
  path->record_count = path->unseen_faults = 0;
  path->repeated = 0;
  path->has_acted = false;
}

/* ---- the directory ---- */

/* Directory._record. */
static void enter_copy(const struct dsm_operation *operation, bool exclusive) {
  struct dsm_short_region *region = operation->region;
  uint64_t page = operation->asked.page;
  if (exclusive) region->owners[page] = (uint16_t)(operation->asked.node + 1);
  region->copysets[page] = (exclusive ? 0 : region->copysets[page]) | BIT(operation->asked.node);
}

/* True if the page's owner can answer a GET, and no other copy must be invalidated first. */
static bool owner_suffices(const struct dsm_short *path, const struct dsm_short_region *region,
                           const struct dsm_short_message *get) {
  uint32_t owner = region->owners[get->page] - 1u;
  if (owner == get->node || (owner != path->node && !is_peer(path, owner))) return false;
  return get->flags == 0 || (get->flags == WRITE && region->copysets[get->page] == BIT(owner));
}

/* ---- the requester ---- */

/* Remember a fault.  True if it is next to a recent fault of its worker, or continues a stride.  Read-ahead must see
 * such a fault immediately; it sees the others when the engine reads the log. */
static bool continues_pattern(struct dsm_short *path, uint64_t worker, uint64_t key) {
  uint64_t *recent = path->recent[worker];
  const size_t count = LENGTH(path->recent[0]);
  bool found = false;
  for (size_t i = 0; i < count; i++) {
    uint64_t step = key - recent[i];
    found |= step == 1 || step == UINT64_MAX;
    for (size_t older = i + 1; step && older < count; older++) found |= recent[i] - recent[older] == step;
  }
  memmove(recent + 1, recent, (count - 1) * sizeof *recent);
  recent[0] = key;
  return found;
}

static void install(struct dsm_short *path, struct dsm_operation *operation, uint32_t flags, uint64_t now) {
  struct dsm_short_region *region = operation->region;
  uint32_t directory = directory_of(region, operation->asked.page);
  region->states[operation->asked.page] = flags & WRITE ? EXCLUSIVE : SHARED;
  effect(path, operation, DSM_DO_RAISE, flags & WRITE ? DSM_WRITE : DSM_READ);
  effect(path, operation, DSM_DO_WAKE, operation->fault->waiter);
  if (directory == path->node) {
    enter_copy(operation, flags & WRITE);
  } else if (flags & MUST_CONFIRM) {
    tell(path, operation, directory, CONFIRM, 0);
  }
  operation->fault->kind = DSM_DID_FAULT;
  struct dsm_short_record *installed = record(path, operation, DSM_DID_INSTALL);
  installed->waiter = operation->fault->waiter;
  installed->time = now;
  path->faults++;
  path->unseen_faults++;
  end(path, operation);
}

bool dsm_short_fault(struct dsm_short *path, uint64_t number, uint64_t page, bool write, uint64_t waiter,
                     uint64_t worker, uint64_t ip, uint64_t now) {
  uint64_t key = key_of(number, page);
  if (continues_pattern(path, worker, key) || path->delays_revocations) return false;
  struct dsm_short_region *region = available(path, number, page);
  if (!region || (region->homes && (write || region->grouped[page]))) return false;
  bool upgrade = write && region->states[page] == SHARED;
  if (region->states[page] != INVALID && !upgrade) return false;
  uint32_t flags = upgrade ? WRITE | HAVE : write ? WRITE : 0, directory = directory_of(region, page);
  const struct dsm_short_message get = {GET, region->number, page, 1, path->last_request + 1, path->node, flags, 0};
  if (directory != path->node) {
    if (!is_peer(path, directory)) return false;
  } else if (region->homes || (region->owners[page] ? !owner_suffices(path, region, &get) : region->has_fill)) {
    return false;
  }

  path->last_request++;
  bool again = region->counts_wrapped || region->faults_read[page] || region->faults_write[page];
  if (again && key > path->repeated) path->repeated = key;
  struct dsm_operation *operation = begin(path, region, &get, DSM_AWAITS_PAGE);
  operation->fault = &path->records[path->record_count++];
  *operation->fault = (struct dsm_short_record){DSM_DID_ASK, number, page, write, waiter, worker, ip, now, get.request};
  if (directory != path->node) {
    tell(path, operation, directory, GET, flags);
  } else if (region->owners[page]) {
    tell(path, operation, region->owners[page] - 1u, FETCH, flags);
  } else {
    install(path, operation, WRITE, now);
  }
  return true;
}

/* True for exactly the answers that a correct node gives to this operation's request. */
static bool is_expected(const struct dsm_short *path, const struct dsm_operation *operation, uint32_t sender,
                        const struct dsm_short_message *answer) {
  const struct dsm_short_region *region = operation->region;
  if (!is_peer(path, sender)) return false;
  if (region->homes) return answer->kind == DATA && answer->flags == 0 && answer->value == sender + 1;
  if (answer->value) return false;
  bool from_directory = sender == directory_of(region, answer->page);
  if (operation->asked.flags & HAVE) return answer->kind == GRANT && from_directory && answer->flags == WRITE;
  if (answer->kind == GRANT) return from_directory && answer->flags == (WRITE | FRESH) && !region->has_fill;
  return answer->kind == DATA && answer->flags == (operation->asked.flags | (from_directory ? 0 : MUST_CONFIRM));
}

struct dsm_short_region *dsm_short_accepts(struct dsm_short *path, uint32_t sender,
                                           const struct dsm_short_message *message) {
  struct dsm_operation *operation = answered_by(path, message, DSM_AWAITS_PAGE);
  return operation && is_expected(path, operation, sender, message) ? operation->region : NULL;
}

static bool take_answer(struct dsm_short *path, uint32_t sender, const struct dsm_short_message *answer, uint64_t now) {
  struct dsm_operation *operation = answered_by(path, answer, DSM_AWAITS_PAGE);
  if (!operation || !is_expected(path, operation, sender, answer)) return false;
  if (operation->region->homes) operation->region->homes[answer->page] = (uint16_t)answer->value;
  install(path, operation, answer->flags, now);
  return true;
}

/* ---- the holder and the home ---- */

static bool takes_all(const struct dsm_short_region *region, const struct dsm_short_message *asked) {
  return !region->homes && (asked->kind == INVALIDATE || asked->flags & WRITE);
}

/* Holder._answer and Home._answer. */
static void answer_request(struct dsm_short *path, struct dsm_operation *operation) {
  const struct dsm_short_message *asked = &operation->asked;
  struct dsm_short_region *region = operation->region;
  if (asked->kind == INVALIDATE) {
    tell(path, operation, directory_of(region, asked->page), INVALIDATED, 0)->node = path->node;
  } else if (asked->kind == FETCH) {
    tell(path, operation, asked->node, DATA, asked->flags | MUST_CONFIRM);
  } else {
    tell(path, operation, asked->node, DATA, asked->flags)->value = region->homes ? path->node + 1 : 0;
    enter_copy(operation, takes_all(region, asked));
  }
  path->requests++;
  end(path, operation);
}

/* Answer a request for this node's copy, if necessary after the workers have lost access. */
static bool serve_copy(struct dsm_short *path, struct dsm_short_region *region, const struct dsm_short_message *asked) {
  uint8_t state = region->states[asked->page];
  if (state != SHARED && state != EXCLUSIVE) return false;
  bool all = takes_all(region, asked), tracked = region->homes && region->copysets[asked->page];
  bool revokes = all || (state == EXCLUSIVE && !tracked);
  if (revokes && path->delays_revocations) return false;
  /* An instruction that faults on a page again may be entitled to keep its lower pages (hold.py). */
  if (revokes && !region->homes && key_of(region->number, asked->page) < path->repeated) return false;
  struct dsm_operation *operation = begin(path, region, asked, DSM_AWAITS_WORKERS);
  if (revokes) {
    operation->token = ++path->last_token;
    effect(path, operation, DSM_DO_LOWER, all ? DSM_NONE : DSM_READ);
  } else {
    answer_request(path, operation);
  }
  return true;
}

bool dsm_short_lowered(struct dsm_short *path, uint64_t token) {
  for (struct dsm_operation *operation = path->operations; operation < path->operations + path->operation_count;
       operation++) {
    if (operation->awaits != DSM_AWAITS_WORKERS || operation->token != token) continue;
    bool all = takes_all(operation->region, &operation->asked);
    operation->region->states[operation->asked.page] = all ? INVALID : SHARED;
    if (all) record(path, operation, operation->asked.kind == INVALIDATE ? DSM_DID_INVALIDATE : DSM_DID_GIVE);
    answer_request(path, operation);
    return true;
  }
  return false;
}

/* ---- messages ---- */

static bool serve_get(struct dsm_short *path, struct dsm_short_region *region, const struct dsm_short_message *get) {
  if (region->homes) {
    bool unclaimed = region->first_touch && !region->homes[get->page];
    return !unclaimed && !region->twinned[get->page] && serve_copy(path, region, get);
  }
  uint32_t owner = region->owners[get->page];
  if (owner && !owner_suffices(path, region, get)) return false;
  if (owner == path->node + 1) return serve_copy(path, region, get);
  struct dsm_operation *operation = begin(path, region, get, DSM_AWAITS_CONFIRM);
  if (owner) {
    tell(path, operation, owner - 1, FETCH, get->flags);
    return true;
  }
  tell(path, operation, get->node, GRANT, WRITE | FRESH);
  enter_copy(operation, true);
  path->requests++;
  end(path, operation);
  return true;
}

static bool take_confirmation(struct dsm_short *path, uint32_t sender, const struct dsm_short_message *confirm) {
  struct dsm_operation *operation = answered_by(path, confirm, DSM_AWAITS_CONFIRM);
  if (!operation || confirm->node != sender || confirm->flags) return false;
  enter_copy(operation, operation->asked.flags & WRITE);
  path->requests++;
  end(path, operation);
  return true;
}

bool dsm_short_receive(struct dsm_short *path, uint32_t sender, const struct dsm_short_message *message, uint64_t now) {
  if (message->kind == DATA || message->kind == GRANT) return take_answer(path, sender, message, now);
  if (message->kind == CONFIRM) return take_confirmation(path, sender, message);
  if (message->count != 1 || message->flags > WRITE || message->value) return false;
  struct dsm_short_region *region = available(path, message->region, message->page);
  if (!region || !is_peer(path, sender) || !is_peer(path, message->node)) return false;
  uint32_t directory = directory_of(region, message->page);
  if (message->kind == GET) {
    return directory == path->node && (region->homes || message->node == sender) && serve_get(path, region, message);
  }
  if (message->kind != FETCH && message->kind != INVALIDATE) return false;
  return !region->homes && directory == sender && serve_copy(path, region, message);
}
