site_name: dsm
strict: true
use_directory_urls: false  # the site also works without a server
theme:
  name: readthedocs
  highlightjs: false  # it would load from another host
hooks: [docs/mkdocs_hooks.py]
exclude_docs: |
  *.py
  __pycache__/
not_in_nav: |
  /internals/
  /examples/
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
markdown_extensions:
  - pymdownx.superfences
  - pymdownx.highlight:
      noclasses: true
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: numpy
            docstring_section_style: list
            extensions: [docs/griffe_extension.py]
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            members_order: source
            show_root_heading: true
            show_source: false
nav:
  - index.md
  - Getting started: [numpy.md, tutorial.md, parallel-loops.md, mpi.md, fast-programs.md, recipes.md, works-with.md]
  - Running on hosts: [clusters.md, dask-and-ray.md, discovery.md, security.md]
  - Coordinating workers: [collectives.md, synchronization.md]
  - Sharing data: [consistency.md, races.md, rows.md, sharing.md, read-only.md]
  - Large and long jobs: [files.md, large-arrays.md, long-jobs.md, failures.md]
  - Diagnosis: [troubleshooting.md, profiling.md, page-table.md, dashboard.md]
  - Memory services: [heaps.md, leases.md, pages.md, objects.md]
  - Reference: [api.md, command-line.md, configuration.md, errors.md, limits.md, edge-cases.md,
                platforms.md, benchmarks.md, CHANGELOG.md]
  - Internals: [ARCHITECTURE.md, PROTOCOL.md, internals/index.md]
