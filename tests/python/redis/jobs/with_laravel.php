<?php
// Submits Laravel jobs, and prints how many succeeded. See ledger.py.
// With `work`, it runs them. With `pop`, it reserves one and prints its id.

require "Illuminate/Queue/autoload.php";
require "Illuminate/Redis/autoload.php";

use Illuminate\Container\Container;
use Illuminate\Queue\Jobs\RedisJob;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

function record(string $name, int $number): void
{
    file_put_contents($name, "$number\n", FILE_APPEND);
}

function payload(int $number): string
{
    return str_repeat(sprintf("%09d,", $number), [100, 5_000, 500_000][$number % 3] / 10);
}

class Job
{
    public function fire(RedisJob $job, array $arguments): void
    {
        [$number, $data] = $arguments;
        if ($number === 0) {
            record("held", $number);
            while (!file_exists("killed")) usleep(20_000);
        }
        if ($number % 20 === 3 && $job->attempts() === 1) {
            $job->release(1);
            return;
        }
        record("done", $data === payload($number) ? $number : -1);
        $job->getRedisQueue()->getConnection()->incr("succeeded");
        $job->delete();
    }
}

$redis = new RedisManager(new Container(), "phpredis", ["default" => ["url" => getenv("REDIS_URL")]]);
if (getenv("SENTINELS")) {
    // Laravel supports Sentinel only through Predis.
    require_once "Predis/autoload.php";
    $password = getenv("REDIS_PASSWORD");
    // Predis 1 drops the password of a Sentinel that is given as a URL.
    $connect = fn ($host) => (new Predis\Connection\Factory())->create("tcp://$host:6379?password=$password");
    $sentinels = array_map($connect, explode(" ", getenv("SENTINELS")));
    $parameters = ["password" => $password, "database" => basename(getenv("REDIS_URL"))];
    $options = ["replication" => "sentinel", "service" => "mymaster", "parameters" => $parameters];
    $redis = new RedisManager(new Container(), "predis", ["default" => [...$sentinels, "options" => $options]]);
}
$queue = new RedisQueue($redis, retryAfter: 600, blockFor: 1);
$queue->setContainer(new Container());

if (($argv[1] ?? "") === "work") {
    // A second worker continues while job 0 is held.
    pcntl_fork();
    while (true) $queue->pop()?->fire();
} elseif (($argv[1] ?? "") === "pop") {
    echo $queue->pop()->getJobId();
} else {
    for ($number = 0; !file_exists("stop"); $number++) {
        $arguments = [$number, payload($number)];
        $number % 5 === 4 ? $queue->later(1, Job::class, $arguments) : $queue->push(Job::class, $arguments);
        record("sent", $number);
        usleep(20_000);
    }
    while ($queue->size() > 0) usleep(100_000);
    echo $redis->get("succeeded");
}
