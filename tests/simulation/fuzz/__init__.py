"""The fuzz targets and their corpora."""
