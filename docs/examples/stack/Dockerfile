# The image of the shop's own services. docs/guides/example-stack.md shows how to create shop/debian.
FROM shop/debian
ARG RELEASE=1
ENV RELEASE=$RELEASE
COPY rootfs/srv/shop /srv/shop
WORKDIR /srv/shop
USER www-data
CMD ["gunicorn", "--bind=:8000", "--threads=8", "app:app"]
