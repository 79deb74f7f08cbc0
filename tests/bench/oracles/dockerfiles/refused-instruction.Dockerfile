FROM conformance:1
COPPY a.txt /x
