"""Libraries that take a URL."""

import fsspec
import numpy
import pandas
import pyarrow.dataset
import pyarrow.parquet
import zarr

import burstbay  # noqa: F401

FRAME = pandas.DataFrame({"part": [1, 2] * 5_000, "value": numpy.arange(10_000) / 4})


def test_pandas(here):
    FRAME.to_csv(f"bb:/{here}/t.csv.gz", index=False)
    FRAME.to_parquet(f"bb:/{here}/d/t.parquet")
    pandas.testing.assert_frame_equal(pandas.read_csv(f"bb:/{here}/t.csv.gz"), FRAME)
    pandas.testing.assert_frame_equal(pandas.read_parquet(f"bb:/{here}/d/t.parquet"), FRAME)


def test_pyarrow(fs, here):
    table = pyarrow.Table.from_pandas(FRAME)
    pyarrow.parquet.write_to_dataset(table, f"{here}/set", ["part"], filesystem=fs)
    found = pyarrow.dataset.dataset(f"{here}/set", filesystem=fs, partitioning="hive").to_table()
    assert sorted(found["value"].to_pylist()) == list(FRAME["value"])
    pyarrow.parquet.write_table(table, f"fsspec+bb://{here}/t.parquet")
    assert pyarrow.parquet.read_table(f"fsspec+bb://{here}/t.parquet") == table


def test_zarr(here):
    values = numpy.arange(40_000).reshape(200, 200)
    for name, shards in [("plain", None), ("sharded", (100, 100))]:
        url = f"bb:/{here}/{name}.zarr"
        zarr.create_array(url, data=values, chunks=(50, 50), shards=shards, overwrite=True)
        assert (zarr.open_array(url, mode="r")[30:120, 7:] == values[30:120, 7:]).all()


def test_numpy_and_text(here):
    with fsspec.open(f"bb:/{here}/a.npz", "wb") as file:
        numpy.savez(file, values=numpy.arange(100_000))
    with fsspec.open(f"bb:/{here}/a.npz") as file:
        assert numpy.load(file)["values"][-1] == 99_999
    with fsspec.open(f"bb:/{here}/t", "w") as file:
        file.write("é\n" * 50_000)
    with fsspec.open(f"bb:/{here}/t", "r") as file:
        assert list(file) == ["é\n"] * 50_000
