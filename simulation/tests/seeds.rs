//! Has no tests, and makes `simulation/run.sh` possible: for a test program cargo also builds `sim`, with the same features of
//! dependencies as for all other tests, so that these are not compiled again.
