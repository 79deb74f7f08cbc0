FROM conformance:1
ENV WITH_BLANK="a b" HOME_DIR=/home/app
ARG SECRETLESS=argument
RUN env | grep -v -E '^(HOSTNAME|SHLVL|_|.*_proxy|.*_PROXY|PWD|OLDPWD)=' | sort > /root-env
USER app
WORKDIR /home/app
RUN (id -u; id -un; id -g; id -gn; id -G | grep -ow 50; pwd; echo $HOME) > /tmp/user; id -G > /tmp/groups
USER 1000:50
RUN (id -u; id -g; echo "$HOME") > /tmp/numbers
USER 4242
RUN (id -u; id -g; echo "$HOME") > /tmp/unknown
