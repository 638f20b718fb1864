"""Operations in which all ranks of a job take part; see docs/internals/synchronization.md."""
