"""The choice of backups."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from dsm.protocol.replication.planning import plan
from dsm.protocol.wire.companies import NO_LEADER, GroupConfig


def grown(hosts, replicas):
    """Return the group configuration after the nodes have joined one by one and all backups are filled."""
    group_config = GroupConfig(replicas)
    for count in range(1, len(hosts) + 1):
        live = dict(enumerate(hosts[:count]))
        group_config = plan(group_config, live)
        for number in live:
            group_config = plan(group_config, live, filled=number)
    return group_config


@given(st.text("abc", min_size=1, max_size=7), st.integers(1, 3))
def test_a_company_spans_as_many_hosts_as_possible_and_then_stays_as_it_is(hosts, replicas):
    group_config = grown(hosts, replicas)
    for company in group_config.companies:
        assert len(company.backups) == min(replicas, len(hosts) - 1)
        assert len({hosts[node] for node in company.chain}) == min(replicas + 1, len(set(hosts)))
    assert plan(group_config, dict(enumerate(hosts))) == group_config


def test_nodes_share_the_backups_equally():
    load = Counter(node for company in grown("a" * 10, 2).companies for node in company.backups)
    assert load == dict.fromkeys(range(10), 2)


def test_a_backup_that_is_still_filling_does_not_take_over():
    group_config = plan(GroupConfig(1), {0: "a", 1: "b"})
    assert plan(group_config, {0: "a"}).companies[1].leader == NO_LEADER


def test_the_company_of_a_node_that_has_just_joined_survives_it():
    group_config = plan(grown("ab", 2), dict(enumerate("abc")))
    assert plan(group_config, {0: "a"}).companies[2].leader == 0
