"""GDAL writes a GeoPackage. Mirrors and Iceberg must have the WKB that GDAL makes of each geometry.

The test calls GDAL's C API, because pyogrio's own functions cannot declare curves or measures.
"""

import ctypes
import multiprocessing
import re

from cases import case, run_case
from iceberg_readers import ROOT, PyIceberg, start_duckdb

GDAL = ctypes.CDLL(str(next(ROOT.glob(".venv/hosts/gdal/pyogrio.libs/libgdal*"))))
LINE = "(0 0, 1 1, 2 0)"
RING = "(0 0, 4 0, 4 4, 0 0)"
LINEAR = {
    "POINT": "(3 4)",
    "LINESTRING": LINE,
    "POLYGON": f"({RING})",
    "MULTIPOINT": LINE,
    "MULTILINESTRING": f"({LINE}, {LINE})",
    "MULTIPOLYGON": f"(({RING}))",
    "GEOMETRYCOLLECTION": f"(POINT@ (3 4), LINESTRING@ {LINE})",
}
#: DuckDB's GEOMETRY has none of the further types.
SHAPES = LINEAR | {
    "CIRCULARSTRING": LINE,
    "COMPOUNDCURVE": f"(CIRCULARSTRING@ {LINE})",
    "CURVEPOLYGON": f"({RING})",
    "MULTICURVE": f"({LINE})",
    "MULTISURFACE": f"(({RING}))",
    "POLYHEDRALSURFACE": f"(({RING}))",
    "TIN": f"(({RING}))",
    "TRIANGLE": f"({RING})",
}
#: The numbers of the types in WKB. Those of the abstract CURVE and SURFACE are 13 and 14.
CODES = dict(zip(["GEOMETRY", *SHAPES], [*range(13), 15, 16, 17]))


def call(name, *arguments):
    """Calls a function that returns a pointer."""
    function = GDAL[name]
    function.restype = ctypes.c_void_p
    result = function(*arguments)
    assert result, name
    return ctypes.c_void_p(result)


def texts(*kinds):
    """Returns WKT with each combination of Z and M, with coordinates and empty."""
    dimensions = {"": "", " Z": " 7", " M": " 8", " ZM": " 7 8"}
    shapes = [f"{kind}@ {body}" for kind in kinds for body in (SHAPES[kind], "EMPTY")]
    return [
        re.sub(r"\d \d", rf"\g<0>{more}", shape).replace("@", tag)
        for shape in shapes
        for tag, more in dimensions.items()
    ]


def write(file, name, kind, shapes):
    """Creates or overwrites a layer, and returns the WKB of its rows."""
    options = (ctypes.c_char_p * 2)(b"OVERWRITE=YES")
    layer = call("GDALDatasetCreateLayer", file, name.encode(), None, CODES[kind], options)
    return [put(layer, "OGR_L_CreateFeature", fid, shape) for fid, shape in enumerate(shapes, 1)]


def put(layer, how, fid, text):
    """Writes a feature with the WKT `text` through GDAL's function `how`, and returns its WKB."""
    shape = ctypes.c_void_p()
    feature = call("OGR_F_Create", call("OGR_L_GetLayerDefn", layer))
    status = GDAL.OGR_G_CreateFromWkt(
        ctypes.byref(ctypes.c_char_p(text.encode())), None, ctypes.byref(shape)
    )
    assert status == 0, text

    wkb = ctypes.create_string_buffer(GDAL.OGR_G_WkbSize(shape))
    GDAL.OGR_G_ExportToIsoWkb(shape, 1, wkb)

    GDAL.OGR_F_SetFID(feature, ctypes.c_int64(fid))
    GDAL.OGR_F_SetGeometry(feature, shape)
    assert GDAL[how](layer, feature) == 0, text
    return wkb.raw


def create():
    """Returns the WKB of each layer, and the WKT of the layer that is mapped to GEOMETRY."""
    GDAL.GDALAllRegister()
    GDAL.CPLSetConfigOption(b"OGR_SQLITE_SYNCHRONOUS", b"OFF")
    file = call("GDALCreate", call("GDALGetDriverByName", b"GPKG"), b"map.gpkg", 0, 0, 0, 0, None)
    linear = texts(*LINEAR)
    expected = {
        f"l_{kind.lower()}": write(file, f"l_{kind.lower()}", kind, texts(kind)) for kind in SHAPES
    }
    expected["l_all"] = write(file, "l_all", "GEOMETRY", texts(*SHAPES))
    write(file, "typed", "GEOMETRY", linear)
    GDAL.GDALClose(file)
    return expected, linear


def edit(expected, linear):
    """Changes two features, overwrites a layer and adds one. Returns the same as create()."""
    file = call("OGROpen", b"map.gpkg", 1, None)
    linear[0] = "LINESTRING ZM (1 2 3 4, 5 6 7 8)"
    for name in b"typed", b"l_all":
        expected["l_all"][0] = put(
            call("GDALDatasetGetLayerByName", file, name), "OGR_L_SetFeature", 1, linear[0]
        )
    for name in "l_point", "l_new":
        expected[name] = write(file, name, "POLYGON", texts("POLYGON"))
    GDAL.GDALClose(file)
    return expected, linear


def check(run, url, expected, linear):
    """Requires that the native mirror, the lake and Iceberg have the expected geometries."""
    run(
        "CALL maniac_wait('hot'); CALL maniac_wait('cold'); CALL maniac_wait('ice'); CALL maniac_iceberg('ice')"
    )

    for schema in "hot", "lake.cold":
        for name, rows in expected.items():
            assert run(f"SELECT list(geom ORDER BY fid) FROM {schema}.{name}") == [(rows,)], (
                schema,
                name,
            )
        typed = run(f"SELECT list(ST_AsText(geom) ORDER BY fid) FROM {schema}.typed")
        assert typed == [(linear,)], (schema, typed)
    assert [row[1] for row in sorted(PyIceberg(url).read("ice", "l_all"))] == expected["l_all"]
    assert run(
        "SELECT count(stopped_tables), sum(repaired_tables + transform_errors) FROM maniac_status()"
    ) == [(0, 0)]


@case(python="venv")
def geometries_from_gdal_arrive_as_wkb():
    # GDAL has its own process, because the locks of a file do not work within one.
    with multiprocessing.get_context("fork").Pool(1) as writer:
        layers = writer.apply(create)
        run, url = start_duckdb()
        run("CALL maniac_attach('map.gpkg', schema := 'hot')")
        run(
            "CALL maniac_attach('map.gpkg', schema := 'cold', lake := 'lake', tables := ['l_*', 'typed'], admit := ['l_*'])"
        )
        run(
            "CALL maniac_attach('map.gpkg', schema := 'ice', lake := 'lake', tables := ['l_all'], iceberg := true)"
        )
        for mirror in "hot", "cold":
            run(
                f"CALL maniac_map('{mirror}', 'typed', computed := {{geom: 'ST_GeomFromWKB(geom)'}})"
            )
        check(run, url, *layers)

        layers = writer.apply(edit, layers)
        check(run, url, *layers)


run_case(globals())
