"""Names that look like patterns, symbolic links, and errors at close."""

import errno
import gzip
import shutil

import fsspec
import numpy
import pandas
import pytest
import zarr

from burstbay._file import File


@pytest.mark.parametrize("name", ["run[1]", "run?", "run*"])
def test_array_and_mapper_leave_a_similar_name_alone(fs, here, name):
    other = zarr.create_array(f"bb://{here}/run1/a", data=numpy.ones(4), chunks=(1,))
    own = zarr.create_array(f"bb://{here}/{name}/a", shape=(4,), chunks=(1,), dtype="f8")
    own[:] = [0, 0, 2, 2]
    assert other[:].sum() == own[:].sum() == 4
    assert fs.get_mapper(f"{here}/{name}/a").get("c/0") is None


@pytest.fixture
def linked(fs, here, backing):
    """The data set `set`, with two of its three rows behind a link."""
    pandas.DataFrame({"v": [1, 2]}).to_parquet(f"bb://{here}/store/a.parquet")
    pandas.DataFrame({"v": [3]}).to_parquet(f"bb://{here}/set/k=2/a.parquet")
    (backing / "set/k=1").symlink_to("../store")
    return f"{here}/set"


def test_parent_of_a_link_is_the_parent_of_its_target(fs, here, linked):
    fs.pipe({f"{here}/mesh": b"right", f"{linked}/mesh": b"wrong"})
    assert fs.cat(f"{linked}/k=1/../mesh") == b"right"
    with fsspec.open(f"bb://{linked}/k=1/../mesh") as file:
        assert file.read() == b"right"
    assert fs.cat(f"/..{linked}/k=2/../mesh") == b"wrong"
    assert not fs.exists(f"{linked}/missing/../mesh")
    fs.rm(f"{linked}/k=1/../mesh")
    assert fs.exists(f"{linked}/mesh")
    assert not fs.exists(f"{here}/mesh")


def test_data_set_has_the_rows_behind_a_link_or_fails(fs, backing, linked, tmp_path):
    (backing / "store/loop").symlink_to("../set")
    assert len(pandas.read_parquet(f"bb://{linked}")) == 3
    assert fs.sync(f"{linked}/*/a.parquet").wait().files == 2
    assert len(fs.cat(linked, recursive=True)) == 2
    (backing / "set/k=3").symlink_to(tmp_path)
    with pytest.raises(OSError, match="leaves the backing file system"):
        pandas.read_parquet(f"bb://{linked}")


@pytest.mark.parametrize("way", ["tree", "files", "all", "pattern"])
def test_removal_stops_at_a_link(fs, here, linked, way):
    names = {
        "tree": linked,
        "files": fs.find(linked),
        "all": fs.find(linked, withdirs=True),
        "pattern": f"{linked}/**/*.parquet",
    }
    fs.rm(names[way], recursive=True)
    assert fs.exists(f"{here}/store/a.parquet")
    assert not fs.exists(f"{linked}/k=2/a.parquet")


def test_move_replaces_no_file_by_accident(fs, here, backing):
    for name in "ab":
        fs.pipe(f"{here}/part-{name}", b"data")
        fs.mv(f"{here}/part-*", f"{here}/done")
    (backing / "link").symlink_to("done/part-a")
    with pytest.raises(shutil.SameFileError):
        fs.mv(f"{here}/link", f"{here}/done/part-a")
    assert list(fs.cat(f"{here}/done/*").values()) == [b"data"] * 2


@pytest.mark.parametrize("compression", ["gzip", "bz2", "xz", "zip"])
@pytest.mark.parametrize("mode", ["wb", "wt"])
def test_error_at_close_passes_through_a_compressor(fs, here, monkeypatch, compression, mode):
    close = File.close

    def fail(file):
        if not file.closed:
            close(file)
            raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(File, "close", fail)
    with pytest.raises(OSError, match="full"), fs.open(f"{here}/f", mode, compression=compression):
        pass


def test_transaction_commits_a_compressed_file(fs, here):
    with fs.transaction, fs.open(f"{here}/f.gz", "wt", compression="infer") as file:
        file.write("text")
    assert gzip.decompress(fs.cat(f"{here}/f.gz")) == b"text"


def test_old_pytorch_is_refused(program, tmp_path):
    (tmp_path / "torch.py").write_text("__version__ = '2.5.1'")
    assert "needs PyTorch 2.6" in program("import burstbay.checkpoint", cwd=tmp_path).stderr


def test_list_of_one_file_moves_into_a_directory(fs, here):
    for name in "ab":
        fs.pipe(f"{here}/{name}", name.encode())
        fs.mv([f"{here}/{name}"], f"{here}/done")
    assert fs.cat_file(f"{here}/done/a") + fs.cat_file(f"{here}/done/b") == b"ab"
