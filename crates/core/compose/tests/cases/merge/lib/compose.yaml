services:
  cache: {image: "cache:$TAG", build: {}, environment: [TAG], volumes: ["./d:/d"]}
