"""Recipes for failing or overloaded services: deadlines, retries, breakers and rate limits."""
