services:
  wiki:
    environment:
      BANNER: test system
