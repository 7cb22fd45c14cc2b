# The compilers and headers below the variants of `python` and `node` that are not slim.
ARG BASE
FROM $BASE
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        curl gnupg netbase wget git mercurial openssh-client subversion procps \
        autoconf automake bzip2 dpkg-dev file g++ gcc imagemagick libtool make patch unzip xz-utils \
        default-libmysqlclient-dev libbz2-dev libcurl4-openssl-dev libevent-dev libffi-dev libglib2.0-dev libgmp-dev \
        libjpeg-dev libkrb5-dev liblzma-dev libmagickwand-dev libncurses-dev libpng-dev libpq-dev libreadline-dev \
        libsqlite3-dev libssl-dev libwebp-dev libxml2-dev libxslt1-dev libyaml-dev zlib1g-dev \
    && rm -rf /var/lib/apt/lists/*
