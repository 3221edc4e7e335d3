FROM base/python AS common
WORKDIR /data

FROM common AS migrate
COPY message /
COPY --chmod=755 <<END /migrate
#!/usr/bin/python3
open("index.html", "w").write("migration: " + open("/message").read())
END
ENTRYPOINT ["/migrate"]

FROM common AS web
CMD python3 -m http.server 8080
