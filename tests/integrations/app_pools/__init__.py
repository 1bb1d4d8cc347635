"""Customers take turns at the pools of other libraries."""
