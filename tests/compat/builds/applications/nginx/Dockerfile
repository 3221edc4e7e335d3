FROM base/debian AS pages
RUN --mount=source=message,target=/message mkdir /site && echo "<h1>nginx: $(cat /message)</h1>" > /site/index.html
RUN gzip --keep /site/*.html

FROM base/nginx
COPY <<END /etc/nginx/sites-available/default
server { listen 8080; root /site; gzip_static on; }
END
COPY --link --from=pages /site /site
RUN nginx -t
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
