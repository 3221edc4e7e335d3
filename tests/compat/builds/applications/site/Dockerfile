FROM base/busybox AS pages
WORKDIR /site
COPY message .
RUN <<END
set -e
echo "<h1>site: $(cat message)</h1>" > index.html
rm message
END

FROM base/busybox
COPY --from=pages --chown=33:33 /site /www
USER 33
HEALTHCHECK --interval=1s CMD wget -qO- http://127.0.0.1:8080/
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
