"""The simulator behind `raftkv sim`. Its runs are small and slow, so that a person can follow them in a browser.

A run is determined by a scripted scenario (a *lesson*), a seed and the user's actions. The browser receives the whole
run as a recording that it can play forwards and backwards. After each new action, the run is simulated again from the
start. Everything before the action repeats exactly.

The modules are:

    stage     the base class of the Raft and Paxos simulations: time, messages, faults and the recording
    raft      the Raft simulation, which runs the real consensus code on the simulated nodes of `raftkv.sim`
    paxos     single-decree Paxos; `paxos_stage` simulates it
    lessons   scripted scenarios, such as Figure 8 of the Raft paper
    play      simulates one run
"""
