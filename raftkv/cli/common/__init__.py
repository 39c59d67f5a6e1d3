"""Options, input and calls that several commands share."""
