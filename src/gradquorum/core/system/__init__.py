"""The operating system as this library uses it. No other folder asks which system it runs on.

Every module here imports on every system. Those that share memory between processes work only on Linux: `memfd`,
`growing`, `segments`, `board` and most of `pages`.
"""
