"""The saga recipe.

The modules are:

    saga         the public class
    steps        the types with which users define steps
    state        the stored state of a saga
    execution    runs the steps of one saga
    backlog      finds unfinished sagas that no worker is running
"""
