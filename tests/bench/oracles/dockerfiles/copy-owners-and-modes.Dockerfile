FROM conformance:1
ARG WHO=app
COPY --chown=app dir /by-name
COPY --chown=app:staff a.txt /by-name-and-group
COPY --chown=12:34 dir/sub /numbers/deep/er/
COPY --chown=56 a.txt /one-number
COPY --chown=$WHO b.txt /by-argument
COPY --chmod=0640 dir/one.txt /mode
COPY --chmod=755 dir /modes/of/folder
USER app
COPY a.txt /user-does-not-count
COPY set.uid set.gid sticky /special/
