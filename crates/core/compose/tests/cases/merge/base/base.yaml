services:
  parent: {build: ./src, user: root, volumes: ["./c:/c"]}
  child: {extends: parent, working_dir: /app}
