ARG BASE
ARG NODE
FROM $NODE AS download
RUN npm install --prefix=/download bun && cp -L /download/node_modules/.bin/bun /bun

FROM $BASE
COPY --from=download /bun /usr/local/bin/
COPY docker-entrypoint.sh /usr/local/bin/
RUN useradd --uid 1000 --user-group --create-home bun && ln -s bun /usr/local/bin/bunx \
    && mkdir /usr/local/bun-node-fallback-bin && ln -s ../bin/bun /usr/local/bun-node-fallback-bin/node
ENV PATH=$PATH:/usr/local/bun-node-fallback-bin
WORKDIR /home/bun/app
ENTRYPOINT ["/usr/local/bin/docker-entrypoint.sh"]
CMD ["/usr/local/bin/bun"]
