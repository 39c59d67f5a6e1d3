"""Recipes that coordinate processes: semaphores, barriers, queues, tasks and registries."""
