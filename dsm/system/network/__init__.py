"""Sockets and network interfaces."""
