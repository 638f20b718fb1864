/* Counts the workers' acknowledgements of each revocation. */
#include "manager/commands.h"
#include "manager/lists.h"

void dsm_await_command(struct dsm_awaited_commands *commands, int64_t token, uint64_t worker, uint64_t sequence) {
  *APPEND(*commands) = (struct dsm_awaited_command){token, worker, sequence};
}

bool dsm_is_acknowledged(const struct dsm_awaited_command *command, uint64_t worker, uint64_t sequence) {
  return command->worker == worker && command->sequence <= sequence;
}

static bool is_awaited(const struct dsm_awaited_commands *commands, int64_t token) {
  EACH(it, *commands) {
    if (it->token == token) return true;
  }
  return false;
}

int64_t dsm_acknowledge(struct dsm_awaited_commands *commands, uint64_t worker, uint64_t sequence) {
  for (uint32_t i = 0; i < commands->count;) {
    const struct dsm_awaited_command command = commands->at[i];
    if (!dsm_is_acknowledged(&command, worker, sequence)) {
      i++;
      continue;
    }
    REMOVE(commands->at, commands->count, &commands->at[i]);
    if (!is_awaited(commands, command.token)) return command.token;
  }
  return 0;
}

void dsm_awaited_commands_free(struct dsm_awaited_commands *commands) { free(commands->at); }
