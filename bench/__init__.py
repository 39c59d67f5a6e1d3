"""The benchmarks. Each module here is one, except `chart`; `kit` has what they share. See README.md."""
