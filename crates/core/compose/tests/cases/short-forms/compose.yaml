services:
  db: {build: ., command: "", entrypoint: [], healthcheck: {test: ok || exit 1}, deploy: {replicas: 0}, gpus: all}
  git: {build: {context: "https://example.org/a.git#main", ssh: [default], args: [KEY, A=b], additional_contexts: ["db=service:db"]}, ipc: "service:db", logging: {}}
  web:
    image: web
    command: sh -c 'echo "a b"' c\ d "e\"f" "g\n"
    entrypoint: one two; three
    depends_on: [db]
    devices: [/dev/a, "/dev/b:/dev/c", "/dev/d:/dev/e:r", "vendor.example/gpu=all"]
    dns: 192.0.2.53
    environment: {A: yes, B: true, C: 1.50, D: 010, E: 1e3, F: ~, G: "", H: 0x1f, I: 1_000, J: True, KEY: , L: 12:30, M: 08, N: 1.0, O: 12345678.9}
    extra_hosts: ["b:192.0.2.1", "a=[::1]", "c:::2"]
    labels: [a, b=c=d, a=again]
    networks: [default]
    ports: [80, "8080:80", "127.0.0.1::81/udp", "9000-9001:90-91", "9100-9105:92", "[::1]:8:9", 22:22, 99-101, {target: 7}, "0.0.0.0:8080:80"]
    privileged: "yes"
    read_only: on
    sysctls: [a.b=1]
    tmpfs: /run
    secrets: [{source: key, mode: "0400"}, {source: key, target: other, mode: 256}]
    volumes: [/anonymous, "data:/a/", "./x/../y:/b:ro,z", "~/h:/c:rshared", "data:/d:nocopy", "/abs/:/e:cached", ".:/f", {type: bind, source: z, target: /g}, "data:/h:z"]
volumes:
  data:
secrets:
  key: {file: ~/key}
