#!/bin/bash
# Run pytest in a virtual machine, and keep its output in .venv/machines/MACHINE.log.
# usage: pytest.sh MACHINE ARGUMENT...     With RESUME=1, leave out the tests that have passed in that log.
set -euo pipefail
machine=$1
shift
log=.venv/machines/$machine.log
mkdir -p .venv/machines
[ -n "${RESUME:-}" ] || rm -f "$log"
touch "$log"
pytest=(-m pytest --disable-plugin-autoload -p pytest_timeout -p no:cacheprovider -q)
# This checks the arguments, and caches the modules with their rewritten assertions.
listed=$(env -u PYTHONDONTWRITEBYTECODE .venv/bin/python "${pytest[@]}" --collect-only "$@") || { echo "$listed" && exit 1; }
FILES=$log tests/machines/vm.sh "$machine" python3 "${pytest[@]}" -p machines.progress --resume="$log" \
    --color=no --tb=short "$@" | tee -a "$log"
