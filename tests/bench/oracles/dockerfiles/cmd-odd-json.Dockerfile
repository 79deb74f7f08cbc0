FROM conformance:1
ENTRYPOINT ["a", "b\u0020c", "d\"e"]
CMD [ 'single', 'quotes' ]
