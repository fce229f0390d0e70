//! Runs of the simulator, in virtual time. One binary links faster than several, and runs all tests in parallel.

mod absence;
mod chaos;
mod seeds;
mod sites;
