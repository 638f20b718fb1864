"""Operations in which all ranks of a group take part; see docs/internals/synchronization.md."""
