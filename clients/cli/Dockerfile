# An image with the static command and nothing else. `make dist TARGET=x86_64-unknown-linux-musl`
# builds it, in a context that has `maniac`, Mozilla's `cacert.pem`, `licences/` and `empty/`.
FROM scratch
COPY maniac /usr/local/bin/maniac
COPY cacert.pem /etc/ssl/certs/ca-certificates.crt
COPY licences /usr/share/doc/maniac
COPY --chown=65532:65532 empty /data
COPY --chown=65532:65532 empty /tmp
ENV PATH=/usr/local/bin:/usr/bin:/bin MANIAC_CACHE_DIR=/tmp/cache
USER 65532:65532
WORKDIR /data
ENTRYPOINT ["/usr/local/bin/maniac"]
CMD ["--help"]
