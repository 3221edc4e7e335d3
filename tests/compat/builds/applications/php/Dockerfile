FROM base/debian AS vendor
ADD packages/php-twig_*.deb /twig.deb
RUN dpkg -x /twig.deb /vendor

FROM base/php
COPY --from=vendor /vendor/usr/share/php /usr/share/php
WORKDIR /var/www
COPY --chown=www-data:www-data index.php message ./
USER www-data
RUN ["php", "-l", "index.php"]
CMD ["php", "-S", "0.0.0.0:8080"]
