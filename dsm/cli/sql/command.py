"""``dsm pages`` and ``dsm sql``: SQL queries on a running cluster.

`dsm.cli.sql.schema` turns the status of a cluster into tables, and `dsm.cli.sql.database` runs queries on
them.  The table ``pages`` can have millions of rows, so page tables are fetched only if a query reads it.
"""

import argparse
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Any

import numpy as np
import numpy.typing as npt

from dsm.base.text import join_numbers, plural, rows_as_json, rows_as_text
from dsm.base.units import seconds_of
from dsm.cli import Verb
from dsm.cli.sql.database import Database, describe
from dsm.cli.sql.schema import PAGES, TABLES, object_kinds, rows
from dsm.diagnosis.chains import resume_advice
from dsm.errors import DSMError, LimitError, NodeLostError, UnknownNameError, UsageError
from dsm.inspection import ManagerConnection, default_address, failure_reason, find_clusters
from dsm.manager.metadata.options import SYNC_KINDS
from dsm.protocol.wire import control
from dsm.protocol.wire.monitoring.status import STOPPED, ClusterStatus, SilentNode
from dsm.system.processes.proc import manager_sockets
from dsm.worker.arrays import page_table

#: Maximum number of page table rows that a query can read.  Fetching this many takes several seconds.
MAX_TABLE_ROWS = 4_000_000
#: Number of pages to fetch at a time before inserting their rows into the database.
_CHUNK_PAGES = 1 << 16
#: Columns that `dsm pages` prints; ``--json`` prints all columns.
_PRINTED = (
    "page, node, printf('0x%x', address) AS address, size, home, owner, permissions, model, state, "
    "faults_read, faults_write, dirty, version, copyset, lease"
)


class NoClusterError(DSMError):
    """There is no cluster, or none of its managers can be reached."""


def _run(verb: str, options: argparse.Namespace, answer: Callable[[argparse.Namespace], None]) -> int:
    """Call `answer`; return 1 if no manager is reachable, 2 for an invalid query, 130 after Ctrl-C."""
    try:
        if options.limit < 0:
            raise UsageError(f"--limit is {options.limit}: pass a number of rows, or 0 for all")
        given, options.timeout = options.timeout, seconds_of(options.timeout, "--timeout")
        if not options.timeout > 0:
            raise UsageError(f"--timeout is {given}: pass a positive number of seconds, or text such as 5min")
        answer(options)
        return 0
    except KeyboardInterrupt:
        return 130
    except DSMError as error:
        print(f"dsm {verb}: {error}", file=sys.stderr)
        return 1 if isinstance(error, NoClusterError) else 2


def _add_common(parser: argparse.ArgumentParser, limit: int) -> None:
    about = f"print at most N rows, or all if N is 0 (default: {limit})"
    parser.add_argument("--limit", type=int, default=limit, metavar="N", help=about)
    parser.add_argument(
        "--at",
        metavar="ADDRESS",
        help="local socket of a manager, @dsm-... (default: DSM_NODE, else the only cluster on this machine)",
    )
    parser.add_argument("--timeout", default=60.0, metavar="DURATION", help="time limit (default: 60s)")
    parser.add_argument("--json", action="store_true", help="print one line of JSON")


# -- dsm pages -------------------------------------------------------------------------------------------


def _add_pages(parser: argparse.ArgumentParser) -> None:
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = 'example:\n  dsm pages grid --where "faults > 100" --order "version desc"'
    parser.add_argument("name", metavar="NAME", help="name or number of an array or region")
    parser.add_argument("--where", metavar="SQL", help="filter the rows, as in \"state = 'SHARED'\"")
    parser.add_argument(
        "--order", metavar="SQL", help='sort order, as in "faults desc" (default: page, node)'
    )
    parser.add_argument("--node", type=int, action="append", metavar="N", help="only node N (repeatable)")
    parser.add_argument("--pages", metavar="LOW:HIGH", help="only pages LOW to HIGH - 1, as a slice")
    _add_common(parser, limit=100)


def _answer_pages(options: argparse.Namespace) -> None:
    cluster = _choose_cluster(options.at)
    with closing(PageTables(cluster)) as tables, closing(Database([PAGES])) as database:
        region = _find_region(tables, options.name)
        nodes = _parse_nodes(options.node, region)
        low, high = _parse_pages(options.pages, region)
        last = high
        if options.limit and not options.where and not options.order:
            last = min(high, low + -(-options.limit // len(nodes)))  # only the first rows are printed
        if (last - low) * len(nodes) > MAX_TABLE_ROWS:
            raise LimitError(
                f"region {options.name!r} has {(high - low) * len(nodes)} rows, one for each page and node; "
                f"dsm fetches at most {MAX_TABLE_ROWS}. Use --pages LOW:HIGH or --node, or --limit without "
                "--where and --order"
            )
        for page in range(low, last, _CHUNK_PAGES):
            # Ask even the nodes whose rows are not printed, because a page's home knows its owner.
            part = tables.fetch(region, page, min(_CHUNK_PAGES, last - page))
            database.pages.add(region, part[np.isin(part["node"], nodes)])
        answering = [node for node in nodes if node not in tables.silent]
        where = f"WHERE (\n{options.where}\n)" if options.where else ""
        order = f"ORDER BY\n{options.order}\n, page, node" if options.order else "ORDER BY page, node"
        _, [(total,)], _ = database.ask(f"SELECT count(*) FROM pages {where}", 1, options.timeout)
        if not options.where:
            total = (high - low) * len(answering)
        columns = "*" if options.json else _PRINTED
        question = f"SELECT {columns} FROM pages {where} {order}"
        names, found, _ = database.ask(question, options.limit, options.timeout)
    silent = [node for number, node in sorted(tables.silent.items()) if number in nodes]
    if options.json:
        about = {"region": region.region, "name": region.name, "pages": region.pages, "total": total}
        print(rows_as_json(names, found, **about, silent=[node.node for node in silent]))
    else:
        name = "anonymous" if region.name is None else ascii(region.name)
        print(
            f"{name} (region {region.region}): {plural(region.pages, 'page')} of {region.page_size} bytes, "
            f"{region.consistency}; rows of node {join_numbers(answering) or 'none'}"
        )
        print(rows_as_text(names, found))
        if len(found) < total:
            print(f"({len(found)} of {plural(total, 'row')}; --limit N shows more)", file=sys.stderr)
    _report_silent("pages", silent)


def _find_region(tables: PageTables, key: str) -> control.PageTableRows:
    """Return the region named `key` or, if there is none, the region with that number."""
    try:
        return tables.describe(key)
    except UnknownNameError:
        if not key.isdecimal():
            raise
        return tables.describe(int(key))


def _parse_nodes(given: list[int] | None, region: control.PageTableRows) -> list[int]:
    """Return the nodes whose rows should be printed."""
    wrong = set(given or ()).difference(region.nodes)
    if wrong:
        raise UsageError(
            f"--node is {join_numbers(wrong)}, but the live nodes of the cluster are "
            f"{join_numbers(region.nodes)}"
        )
    return sorted(set(given or region.nodes))


def _parse_pages(given: str | None, region: control.PageTableRows) -> tuple[int, int]:
    """Return the start and the exclusive end of the range of pages to print."""
    low, _, high = (given or ":").partition(":")
    try:
        first, last = int(low or 0), int(high or region.pages)
    except ValueError:
        first, last = -1, -1
    if (given and ":" not in given) or not 0 <= first <= last <= region.pages:
        raise UsageError(f"--pages is {given}: write LOW:HIGH within 0:{region.pages}")
    return first, last


# -- dsm sql ---------------------------------------------------------------------------------------------


def _add_sql(parser: argparse.ArgumentParser) -> None:
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = (
        "example (find the pages that move most often):\n"
        '  dsm sql "select page, sum(version) from pages group by page order by 2 desc" --limit 10'
    )
    parser.add_argument(
        "question", nargs="?", metavar="SELECT", help="the query; if omitted, list the tables"
    )
    parser.add_argument(
        "--region", action="append", metavar="NAME", help="only pages of this region (repeatable)"
    )
    _add_common(parser, limit=1000)


def _run_sql(options: argparse.Namespace) -> int:
    if options.question is None:
        print(describe(TABLES, SYNC_KINDS))
        return 0
    return _run("sql", options, _answer_sql)


def _answer_sql(options: argparse.Namespace) -> None:
    cluster = _choose_cluster(options.at)
    with closing(Database(TABLES, object_kinds(cluster))) as database:
        silent = {node.node: node for node in cluster.silent}
        needed = database.tables_of(options.question)
        for name, values in rows(cluster):
            database.fill(name, values)
        if PAGES.name in needed:
            silent |= _fill_pages(database, cluster, options.region)
        names, found, more = database.ask(options.question, options.limit, options.timeout)
    if options.json:
        print(rows_as_json(names, found, more=more, silent=sorted(silent)))
    else:
        print(rows_as_text(names, found))
        if more:
            print(f"(there are more than {len(found)} rows; --limit N shows more)", file=sys.stderr)
    _report_silent("sql", silent.values())


def _fill_pages(database: Database, cluster: ClusterStatus, names: list[str] | None) -> dict[int, SilentNode]:
    """Fetch the page tables of the named regions (default: all); return the nodes that did not answer."""
    with closing(PageTables(cluster)) as tables:
        numbers = sorted({region.region for node in cluster.nodes for region in node.regions})
        keys: Sequence[str | int] = names or numbers
        regions = [tables.describe(key) for key in keys]
        total = sum(region.pages * len(region.nodes) for region in regions)
        if total > MAX_TABLE_ROWS:
            largest = max(regions, key=lambda region: region.pages)
            raise LimitError(
                f"the table pages would have {total} rows, one for each page and node; dsm fetches at most "
                f"{MAX_TABLE_ROWS}. Choose regions with --region (the largest, "
                f"{largest.name or largest.region!r}, has {largest.pages} pages), or use "
                "`dsm pages NAME --pages LOW:HIGH`"
            )
        for region in regions:
            for page in range(0, region.pages, _CHUNK_PAGES):
                part = tables.fetch(region, page, min(_CHUNK_PAGES, region.pages - page))
                database.pages.add(region, part)
        return tables.silent


# -- the cluster and its managers ------------------------------------------------------------------------


def _choose_cluster(address: str | None) -> ClusterStatus:
    """Return the cluster at `address`, falling back to DSM_NODE and then to the only local cluster."""
    address = address or default_address()
    try:
        found = find_clusters(address)
    except (OSError, DSMError) as error:
        raise NoClusterError(f"no manager answers at {address}: {failure_reason(error)}") from None
    if not found.clusters:
        silent = "".join(
            f"; the manager at {each.socket} does not answer: {each.reason}" for each in found.silent
        )
        raise NoClusterError(f"you have no dsm cluster running on this machine{silent}")
    if len(found.clusters) > 1:
        sockets = (min(node.socket for node in each.nodes) for each in found.clusters if each.nodes)
        raise UsageError(
            f"{len(found.clusters)} clusters are running on this machine. Choose one with --at: "
            f"{', '.join(sorted(sockets))}"
        )
    return found.clusters[0]


class PageTables:
    """Fetches page tables of a cluster through one of its managers on this machine.

    Parameters
    ----------
    cluster
        The status of the cluster.

    Raises
    ------
    NoClusterError
        The cluster has no reachable manager on this machine.
    """

    def __init__(self, cluster: ClusterStatus) -> None:
        local = manager_sockets()
        sockets = [node.socket for node in cluster.nodes if node.socket in local]
        if not sockets:
            raise NoClusterError("the cluster has no reachable manager on this machine")
        self._manager = ManagerConnection(sockets[0])
        #: Nodes that did not answer, by number; they are not asked again.
        self.silent = {node.node: node for node in cluster.silent}

    def close(self) -> None:
        """Close the connection."""
        self._manager.close()

    def _ask(self, question: control.GetPages) -> tuple[control.PageTableRows, int]:
        try:
            return self._manager.ask(question, control.PageTableRows)
        except TimeoutError:
            raise NodeLostError(f"the manager at {self._manager.address} does not answer") from None

    def describe(self, key: str | int) -> control.PageTableRows:
        """Look up a region by name or number; return its description, which also lists the live nodes."""
        return page_table.describe(self._ask, key)

    def fetch(self, region: control.PageTableRows, page: int, count: int) -> npt.NDArray[Any]:
        """Return the rows of `count` pages of a region, from all nodes that answer."""
        nodes = [node for node in region.nodes if node not in self.silent]
        if not nodes:
            return np.empty(0, page_table.COLUMNS)
        table, silent = page_table.gather(self._ask, region.region, page, count, nodes)
        self.silent.update((each.node, each) for each in silent)
        return table


def _report_silent(verb: str, silent: Iterable[SilentNode]) -> None:
    """Print a warning to standard error for each node whose rows are missing."""
    for node in sorted(silent, key=lambda node: node.node):
        state = STOPPED.get(node.state, "stopped, cut off or ended")
        where = f" (pid {node.pid})" if node.pid else f" ({node.remote})" if node.remote else ""
        print(
            f"dsm {verb}: node {node.node}{where} does not answer: {state}. Its rows are missing"
            f"{resume_advice(node.pid, node.state)}",
            file=sys.stderr,
        )


PAGES_VERB = Verb(_add_pages, lambda options: _run("pages", options, _answer_pages))
SQL_VERB = Verb(_add_sql, _run_sql)
