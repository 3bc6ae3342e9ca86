"""What failures cost a fleet, and what helps most: `policy explain --goodput`."""
