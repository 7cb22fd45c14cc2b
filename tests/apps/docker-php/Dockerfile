FROM php:apache
RUN docker-php-ext-install pdo_mysql && a2enmod rewrite
COPY --chown=www-data:www-data public/ /var/www/html/
