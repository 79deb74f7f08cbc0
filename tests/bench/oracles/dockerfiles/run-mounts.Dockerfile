FROM conformance:1 AS made
RUN mkdir /made && echo made > /made/file
FROM conformance:1
RUN --mount=type=bind,target=/mnt/ctx cat /mnt/ctx/a.txt > /bound
RUN --mount=type=bind,from=made,source=/made,target=/in/stage cp /in/stage/file /from-stage
RUN --mount=type=bind,source=dir/one.txt,target=/one.txt cat /one.txt > /one-copy
RUN --mount=type=bind,target=/ctx,rw echo gone > /ctx/gone && ls /ctx/gone > /written
RUN --mount=type=cache,target=/var/cache/x echo cached > /var/cache/x/file
RUN --mount=type=cache,target=/var/cache/x cat /var/cache/x/file > /from-cache
RUN --mount=type=cache,target=/c,id=other,uid=1000,gid=50,mode=0750 stat -c '%u %g %a' /c > /cache-owner
RUN --mount=type=tmpfs,target=/opt/old ls -A /opt/old > /empty && echo lost > /opt/old/lost
RUN --mount=type=secret,id=absent ls /run/secrets/absent || echo none > /no-secret
RUN --mount=type=secret,id=token,uid=1000,mode=0440 stat -c '%u %g %a %s' /run/secrets/token > /secret
RUN --mount=type=secret,id=token,target=/etc/token cat /etc/token | wc -c > /secret-size
