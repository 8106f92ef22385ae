# Builds the shop's own image from source. `meshctl stack deploy --build` reads this file after compose.yaml.
name: shop

services:
  # The other services with the same `image` get the result of this build too.
  app:
    build:
      context: .
      args: [RELEASE]
