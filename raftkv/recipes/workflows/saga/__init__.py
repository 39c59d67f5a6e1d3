"""Sagas: sequences of steps that are either completed or undone, even if the process that runs them crashes.

A *worker* is a process that runs sagas.

The modules are:

    saga         the public class, and the backlog of sagas that no worker is running
    steps        the types with which users define steps
    state        the stored state of a saga
    execution    runs the steps of one saga
"""
