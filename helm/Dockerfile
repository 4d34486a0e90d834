# docker build -f helm/Dockerfile -t heliograph:0.3.0-rc.3 .
FROM rust:1-bookworm AS build
WORKDIR /src
RUN rustup target add wasm32-unknown-unknown
COPY . .
RUN api/clients/mls/build-wasm \
 && cargo build --profile dist --locked --no-default-features --features heliograph-node/dist \
      -p heliograph-node -p heliograph-chaos-tests --bin heliograph --bin chaos \
 && strip target/dist/heliograph target/dist/chaos \
 && .ci/image target/dist/heliograph /image target/dist/chaos

FROM scratch
COPY --from=build /image /
USER 10001:10001
ENTRYPOINT ["/usr/bin/heliograph"]
