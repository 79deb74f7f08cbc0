FROM conformance:1
RUN rm /opt/old/file && mkdir /opt/old/file && echo x > /opt/old/file/inside
RUN rm -r /opt/real && ln -s /opt/old /opt/real
RUN rm -r /opt/old && mkdir /opt/old && echo new > /opt/old/new
RUN chmod 711 /var && chown 5:6 /var/log && touch -d "2001-01-01 00:00:00" /var/log/base.log
RUN mkdir -p /a/b && ln /etc/passwd /a/b/hard && ln -s nowhere /a/dangling && mknod /a/pipe p
RUN rm -r /a/b
RUN ["/bin/sh", "-c", "echo \"$0 $HOME $PWD\" > /exec-form"]
RUN umask > /umask && hostname > /dev/null && cat /proc/self/status | grep -c Cap > /dev/null
RUN true
