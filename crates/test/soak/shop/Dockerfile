# The services mount this machine's /usr, so the image only needs links to it.
FROM scratch AS base
ADD root.tar /
COPY database.sh /

FROM base AS web
COPY web.py version /

# No service runs this image, so only its replicas and the backups keep it alive.
FROM base AS tools
COPY Dockerfile /
