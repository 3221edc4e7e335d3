FROM base/debian AS pages
COPY message /
RUN --mount=type=secret,id=token,required test -s /run/secrets/token && echo "proxy: $(cat /message)" > /index.html

FROM runtime
COPY --from=pages /index.html .
