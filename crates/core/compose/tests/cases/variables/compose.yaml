name: My.${KEY}
services:
  off: {image: a, profiles: ["off"], env_file: missing.env}
  web:	# after a tab
    image: $COMPOSE_PROJECT_NAME
    profiles: ["on"]
    depends_on: {off: {condition: service_started, required: false}}
    env_file: [app.env, {path: missing.env, required: false}]
    environment: {OWN: wins}
    ports: ["${PORT}:80"]
    init: ${INIT:-true}
    command:
      - ${EMPTY-a} ${EMPTY:-b} ${NONE-c} ${NONE:-${NONE:-$KEY}}
      - ${EMPTY+a} ${EMPTY:+b} ${NONE+c} ${KEY:?never} ${EMPTY?never}
      - $$KEY $ $1 $KEY.x $NONE ${NONE:-{a}} größe<
      - |
        two
        lines
