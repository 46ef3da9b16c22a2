"""What the checks of members' work cost, and how often they err."""
