"""What a node records about itself: measures, recent activity and trace steps."""
