<?php
// Increments a key for ever, and prints each reply.

function connect(string $name, string $password): Redis
{
    foreach (explode(" ", getenv("SENTINELS")) as $host) {
        try {
            $sentinel = version_compare(phpversion("redis"), "6", "<")
                ? new RedisSentinel($host, 6379, 10, null, 0, 10, $password)
                : new RedisSentinel(["host" => $host, "connectTimeout" => 10, "readTimeout" => 10, "auth" => $password]);
            if ($primary = $sentinel->getMasterAddrByName("mymaster")) {
                $client = new Redis();
                $client->connect($primary[0], (int) $primary[1], 10, null, 0, 10);
                $client->auth($password);
                $client->client("setname", $name);
                return $client;
            }
        } catch (RedisException) {
            continue;
        }
    }
    throw new RedisException("no primary");
}

for ($client = null; ; usleep(100000)) {
    try {
        $client ??= connect($argv[1], getenv("REDIS_PASSWORD"));
        echo $client->incr($argv[1]) ?: throw new RedisException($client->getLastError()), "\n";
    } catch (RedisException $error) {
        fwrite(STDERR, "$argv[1] {$error->getMessage()}\n");
        $client = null;
    }
}
