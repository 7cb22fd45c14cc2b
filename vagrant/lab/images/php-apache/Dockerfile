# Debian's PHP. The usual extensions are already installed, so the official image's script for them only checks.
ARG BASE
FROM $BASE
RUN apt-get update && apt-get install -y --no-install-recommends \
        apache2 libapache2-mod-php curl php-curl php-mbstring php-mysql php-pgsql php-sqlite3 php-xml php-zip \
    && rm -rf /var/lib/apt/lists/* /var/www/html/* \
    && install -d -m 1777 -o www-data -g www-data /var/www/html /run/apache2 /run/lock/apache2 /var/log/apache2 \
    && ln -sf /dev/stdout /var/log/apache2/access.log && ln -sf /dev/stderr /var/log/apache2/error.log \
    && ln -sf /dev/stdout /var/log/apache2/other_vhosts_access.log \
    && sed -i '/<Directory \/var\/www\/>/,/<\/Directory>/ s/AllowOverride None/AllowOverride All/' /etc/apache2/apache2.conf
COPY apache2-foreground docker-php-ext-install /usr/local/bin/
WORKDIR /var/www/html
EXPOSE 80
STOPSIGNAL SIGWINCH
CMD ["apache2-foreground"]
