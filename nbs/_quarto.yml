# nbdev copies this folder to _proc, where Quarto renders it.
project:
  type: website
  output-dir: _docs
  pre-render: python ../.ci/docs.py pre-render
  post-render:
    - python ../.ci/docs.py post-render
    - python ../nbs/_readme.py

metadata-files: [_site.yml]  # written by .ci/docs.py: the list of pages, the sidebars, title and addresses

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
