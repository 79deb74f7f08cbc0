# Run by test_ansible.py. Variables: node, state and color.
- hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - name: node
      community.docker.docker_node:
        hostname: "{{ node }}"
        labels: "{{ {'color': color} if state == 'present' else {} }}"
        labels_state: replace

    - name: service
      community.docker.docker_swarm_service:
        name: ansible-web
        state: "{{ state }}"
        image: test:1
        command: sleep
        args: [infinity]
        replicas: 2
        user: "1000"
        env: {ZONE: a, COLOR: "{{ color }}"}
        labels: {team: shop}
        container_labels: {tier: web}
        hosts: {db: 127.0.0.2}
        networks: [{name: ansible-net, aliases: [www, api]}]
        secrets: [{secret_name: ansible-secret, filename: password, uid: "0", mode: 256}]
        dns_search: [b.test, a.test]
        cap_add: [CAP_KILL]
        cap_drop: [NET_RAW, CHOWN]
        publish: [{published_port: 8391, target_port: 80}]
        mounts: [{type: tmpfs, source: "", target: /scratch, tmpfs_size: 1M}]
        healthcheck: {test: [CMD, "true"], interval: 2s, retries: 3}
        limits: {cpus: 0.5, memory: 64M}
        reservations: {memory: 8M}
        placement: {constraints: [node.role==manager], preferences: [{spread: node.labels.color}]}
        logging: {driver: json-file, options: {max-size: 1m}}
        restart_config: {condition: on-failure, delay: 1s, max_attempts: 3}
        update_config: {parallelism: 2, order: start-first, monitor: 1s, max_failure_ratio: 0.1}
        rollback_config: {parallelism: 0}
        stop_signal: SIGKILL
        stop_grace_period: 1s

    - name: stack
      community.docker.docker_stack:
        name: ansible
        state: "{{ state }}"
        compose:
          - version: "3.8"
            services:
              app: {image: "test:1", stop_signal: SIGKILL, environment: {COLOR: "{{ color }}"}}
