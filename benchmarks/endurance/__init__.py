"""A run of thousands of versions on three real nodes, with late rollouts, crashes and absences."""
