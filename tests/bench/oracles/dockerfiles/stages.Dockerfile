FROM conformance:1 AS build
RUN mkdir -p /out/sub && echo built > /out/app && ln -s app /out/link && chown -R 3:4 /out && touch -d "2002-02-02 02:02:02" /out/app
FROM scratch AS assets
COPY dir /
FROM conformance:1 AS unused
RUN exit 1
FROM build AS BUILD-more
RUN echo more > /out/more
FROM conformance:1
COPY --from=build /out /usr/out
COPY --from=build /out/app /out/link /single/
COPY --from=0 /out/sub /empty-folder
COPY --from=assets / /assets/
COPY --from=build-more /out/m* /pattern/
COPY --from=conformance:1 /etc/passwd /of-image
COPY --from=build --chown=app /out /chowned
