FROM conformance:1 AS with-cmd
ENTRYPOINT ["/bin/one"]
FROM conformance:1 AS both
CMD ["two"]
ENTRYPOINT ["/bin/one", "$HOME"]
FROM both
ENTRYPOINT exec   top -b $HOME
LABEL from=both
