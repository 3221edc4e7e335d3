ARG BASE=base/node
FROM $BASE AS modules
COPY packages/node-*.deb /tmp/
RUN dpkg -x /tmp/node-mustache_*.deb /modules

FROM $BASE
WORKDIR /app
COPY --from=modules /modules/usr/share/nodejs node_modules
COPY --exclude=packages . .
RUN node --check server.js && test ! -e compose.yaml && test ! -e packages
USER nobody
CMD ["node", "server.js"]
