# `make docs` adds the sidebars, and what settings.ini says: title, addresses.
project:
  type: website
  post-render: python ../nbs/_readme.py  # nbdev_readme renders in _proc

format:
  html:
    theme:
      light: [cosmo, fonts.scss]
      dark: [darkly, fonts.scss]
    css: styles.css
    toc: true
    code-overflow: wrap
    html-math-method: mathml  # needs nothing from elsewhere
    grid: { sidebar-width: 240px, body-width: 900px, margin-width: 220px }
    include-after-body: search.html

website:
  favicon: images/favicon.png
  image: /images/card.png
  image-alt: "Eight workers on a ring; coloured lines join those that average their models."
  page-navigation: true
  navbar:
    background: primary
    search: true
    left:
      - text: Start
        href: start.ipynb
      - text: Method
        href: reports/method.md
      - text: Results
        href: reports/results.md
      - text: Code
        href: docs/architecture.md
