# The manual as a site; scripts/docs builds it with Zensical.
site_name: raftkv
site_description: A linearizable key-value store and lock service for Python, with etcd's API
use_directory_urls: false  # links also work in the files on disk

theme:
  font: false  # no requests to other hosts
  icon: {logo: material/lan}
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, accent: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, accent: teal}

# Pages link to files outside docs/, such as the changelog, which the site does not contain. So it is
# tests/unit/project/test_docs.py that checks whether the target of each link exists.
validation: {omitted_files: warn, unrecognized_links: warn, anchors: warn, not_found: ignore}

markdown_extensions:
  - attr_list
  - mkdocs-click
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}
  - outside_links:OutsideLinks  # scripts/outside_links.py

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            # scripts/reference.py hides constructors, so it runs after those of the dataclasses are generated.
            extensions: [dataclasses, scripts/reference.py]
            filters: ["!^_", "^__version__$"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_signature_annotations: true
            show_source: false
            docstring_section_style: list
            docstring_options: {warn_missing_types: false, warn_unknown_params: false}

nav:
  - Home: index.md
  - Start:
      - start/install.md
      - start/tutorial.md
      - start/failover.md
      - start/data-model.md
      - start/guarantees.md
      - start/comparison.md
      - start/etcd.md
      - start/performance.md
      - start/growth.md
      - start/dashboard.md
      - start/glossary.md
  - Build:
      - Basics:
          - build/keys.md
          - build/transactions.md
          - build/watches.md
          - build/leases.md
          - build/locks.md
          - build/elections.md
      - In your application: [build/client.md, build/frameworks.md, build/degrading.md]
      - Recipes:
          - build/recipes.md
          - build/queues.md
          - build/scheduling.md
          - build/once.md
          - build/sagas.md
          - build/event-logs.md
          - build/ids.md
          - build/cache.md
          - build/rate-limits.md
          - build/retries.md
      - Integrations:
          - build/on-etcd.md
          - build/etcd3.md
          - build/celery.md
          - build/apscheduler.md
          - build/torchrun.md
          - build/web.md
      - Testing: [build/testing.md, build/faults.md, build/chaos.md]
      - Without Python: [build/cli.md, build/http.md]
  - Operate:
      - Set up:
          - operate/production.md
          - operate/checklist.md
          - operate/configuration.md
          - operate/security.md
          - operate/auth.md
      - Run:
          - operate/monitoring.md
          - operate/backups.md
          - operate/disk-space.md
          - operate/membership.md
          - operate/upgrading.md
          - operate/limits.md
          - operate/compatibility.md
      - Repair: [operate/doctor.md, operate/troubleshooting.md, operate/recovery.md]
      - Coming from etcd: [operate/migrating.md, operate/etcd-flags.md]
  - Internals:
      - internals/architecture.md
      - internals/raft.md
      - internals/membership.md
      - internals/storage.md
      - internals/client.md
      - internals/locks.md
      - internals/commands.md
      - internals/host-process.md
      - internals/integrations.md
      - internals/dashboard.md
      - internals/benchmarks.md
      - internals/invariants.md
      - internals/verification.md
      - internals/contributing.md
  - Reference: [reference/client.md, reference/recipes.md, reference/testing.md, reference/commands.md, reference/job-keys.md]
