# For one node only.
services:
  db:
    pre_start: [{command: "sh -c 'echo -n before. >>/data/hooks'"}]
  side:
    image: "box:1"
    init: true
    command: sleep 600
    network_mode: service:web
    volumes_from: ["db:rw"]
    post_start: [{command: "sh -c 'echo -n after. >>/data/hooks'"}]
    pre_stop: [{command: "sh -c 'echo -n end. >>/data/hooks'"}]
