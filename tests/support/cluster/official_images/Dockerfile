# One stage per image. Each has the entry point behaviour, users, volumes and stop signal of its official namesake.
# debian:12 is a plain debootstrap, with device nodes, hard links, setuid programs and file capabilities.

FROM debian:12 AS base
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
# Odd layers: a whiteout, an opaque directory, a FIFO, a device node and a sparse file; then an empty layer.
RUN rm -r /etc/motd /var/log && mkdir /var/log /docker-entrypoint-initdb.d \
    && mkfifo /run/initctl && mknod /opt/console c 5 1 && truncate -s 1M /var/log/lastlog
RUN true

FROM base AS mysql
RUN groupadd -r -g 999 mysql && useradd -r -u 999 -g mysql -d /var/lib/mysql mysql \
    && install -d -o mysql -g mysql -m 1777 /var/run/mysqld \
    && printf '%s\n' '[mysqld]' basedir=/opt/mysql datadir=/var/lib/mysql secure-file-priv=NULL skip-name-resolve \
        socket=/var/run/mysqld/mysqld.sock '[client]' socket=/var/run/mysqld/mysqld.sock > /etc/my.cnf
COPY --from=packages/mysql / /opt/mysql/
ENV PATH=$PATH:/opt/mysql/bin
VOLUME /var/lib/mysql
COPY mysql.sh /usr/local/bin/docker-entrypoint.sh
ENTRYPOINT ["docker-entrypoint.sh"]
EXPOSE 3306 33060
CMD ["mysqld"]

FROM base AS postgres
RUN groupadd -r -g 999 postgres && useradd -r -u 999 -g postgres -d /var/lib/postgresql postgres \
    && install -d -o postgres -g postgres -m 3777 /var/run/postgresql \
    && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql/data
COPY --from=packages/postgresql-15 /usr/ /usr/
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data
VOLUME /var/lib/postgresql/data
COPY postgres.sh /usr/local/bin/docker-entrypoint.sh
ENTRYPOINT ["docker-entrypoint.sh"]
STOPSIGNAL SIGINT
EXPOSE 5432
CMD ["postgres"]

FROM base AS redis
RUN groupadd -r -g 999 redis && useradd -r -u 999 -g redis redis && install -d -o redis -g redis /data
COPY --from=packages/redis-server /usr/ /usr/
VOLUME /data
WORKDIR /data
COPY redis.sh /usr/local/bin/docker-entrypoint.sh
ENTRYPOINT ["docker-entrypoint.sh"]
EXPOSE 6379
CMD ["redis-server"]

FROM base AS nginx
RUN groupadd -r -g 111 nginx && useradd -r -u 111 -g nginx nginx \
    && install -d -o nginx /var/log/nginx /var/lib/nginx /etc/nginx/conf.d \
    && ln -s /dev/stdout /var/log/nginx/access.log && ln -s /dev/stderr /var/log/nginx/error.log
COPY --from=packages/nginx /usr/ /usr/
COPY <<EOF /etc/nginx/nginx.conf
user nginx;
pid /tmp/nginx.pid;
error_log /var/log/nginx/error.log notice;
events {}
http {
    access_log /var/log/nginx/access.log;
    include /etc/nginx/conf.d/*.conf;
}
EOF
COPY nginx.sh /docker-entrypoint.sh
ENTRYPOINT ["/docker-entrypoint.sh"]
STOPSIGNAL SIGQUIT
EXPOSE 80
CMD ["nginx", "-g", "daemon off;"]

FROM base AS traefik
COPY --from=packages/traefik /bin/traefik /usr/local/bin/
COPY traefik.sh /entrypoint.sh
ENTRYPOINT ["/entrypoint.sh"]
EXPOSE 80
CMD ["traefik"]
