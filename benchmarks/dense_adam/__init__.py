"""Models with dense tables and Adam, as their authors wrote them."""
