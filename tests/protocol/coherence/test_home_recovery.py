"""A node that joins after a death takes part in a home recovery before it uses replicated pages."""

from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Wake
from dsm.protocol.coherence.release.replicas.home_recovery import HomeRecovery


def test_a_new_node_waits_for_the_successor_of_a_dead_home():
    engine = Engine(2)
    home_recovery = HomeRecovery(engine, None, None, lambda step: None)
    home_recovery.take_epoch(5, (0, 2), has_replicas=False)  # WELCOME has no group configuration
    engine.node_lost(1, 0)
    options = RegionOptions(4096, consistency="release", home=1, replicas=1)
    engine.add_region(RegionInfo(1, options, 0, (0, 1)))
    home_recovery.take_epoch(6, (0, 2), has_replicas=True)
    engine.fault(1, 0, False, 1, 0, 0, 0)
    assert [effect for effect in engine.effects if isinstance(effect, Wake)] == []
