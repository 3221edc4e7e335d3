FROM --platform=$BUILDPLATFORM base/go AS build
ARG TARGETARCH
ENV GO111MODULE=off GOPATH=/usr/share/gocode CGO_ENABLED=0 GOARCH=$TARGETARCH
WORKDIR /src
RUN --mount=source=packages,target=/packages dpkg -i /packages/golang-*.deb
RUN --mount=target=. --mount=type=cache,target=/root/.cache go build -o /server main.go

FROM scratch
COPY --from=build /server /
ENTRYPOINT ["/server"]
