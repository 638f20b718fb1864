import pytest

from dsm.worker.files.formats import source
from whole.conftest import python, run

__all__ = ["python", "run"]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(source, "_TILE_BYTES", 500)
