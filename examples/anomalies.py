"""Read monthly temperatures from netCDF, subtract each month's mean with xarray, and write zarr.

    python examples/anomalies.py
    dsm run -n 2 --nodes 2 examples/anomalies.py --check

Each rank reads, computes and writes its own months.  Without --input, the script first invents a file.  It
needs `pip install 'dsm[netcdf,zarr]'`.
"""

import argparse
import contextlib
import sys
import tempfile

import xarray

import dsm.numpy as np


def invent(path):
    """Write twenty years with seasons, a trend and noise, packed into 16 bits."""
    time = xarray.date_range("2000-01-01", periods=240, freq="MS")
    lat, lon, months = np.arange(-89, 90, 2), np.arange(0, 360, 2), np.arange(240)[:, None, None]
    values = np.random.default_rng(0).normal(273, 1, (240, 90, 180)) + 0.002 * months
    values += 25 * np.cos(np.deg2rad(lat))[:, None] + lat[:, None] / 9 * np.sin(months * np.pi / 6)
    tas = xarray.DataArray(values, {"time": time, "lat": lat, "lon": lon}, name="tas", attrs={"units": "K"})
    tas.encoding = {"dtype": "i2", "scale_factor": 0.01, "add_offset": 273.0, "_FillValue": -32768}
    tas.to_netcdf(path)
    return path


def anomalies(tas):
    """Subtract the mean of each calendar month."""
    return tas.groupby("time.month") - tas.groupby("time.month").mean()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--input", help="netCDF file with a variable tas that has a time axis")
    parser.add_argument("--output", default="anomalies.zarr", help="zarr store to write (anomalies.zarr)")
    parser.add_argument("--check", action="store_true", help="compare the store with plain xarray's result")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        path = options.input or invent(f"{stack.enter_context(tempfile.TemporaryDirectory())}/tas.nc")
        stored = stack.enter_context(xarray.open_dataset(path)).tas
        result = anomalies(np.from_xarray(stored)).transpose(*stored.dims)
        np.save(options.output, result.data, key="anomaly", like=(path, "tas"))
        print(f"{len(result.time)} months, standard deviation: {float(result.std()):.2f} K")
        if options.check:
            saved = xarray.load_dataset(options.output).anomaly
            if (
                not abs(saved - (stored.groupby("time.month") - stored.groupby("time.month").mean())).max()
                < 0.01
            ):
                sys.exit("wrong: the store differs from plain xarray's result")
            print("checked: the store has plain xarray's result, up to its packing")


if __name__ == "__main__":
    main()
