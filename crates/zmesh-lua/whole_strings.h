/* Lua 5.1 interns every string, and hashes only 32 of its bytes. Jobs that differ in nothing but an id
 * then collide, so a script that reads a backlog of them takes quadratic time.
 *
 * The hash function in lstring.c declares the distance between the hashed bytes as `step`, and uses it
 * twice. This makes both uses 1. A further use would not compile. */
#ifdef lstring_c
#define STEP_0 unused_step
#define STEP_1 1
#define STEP_2 1
#define STEP_NUMBERED(number) STEP_##number
#define STEP_EXPANDED(number) STEP_NUMBERED(number)
#define step STEP_EXPANDED(__COUNTER__)
#endif
