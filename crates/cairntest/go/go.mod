module cairntest

go 1.21
