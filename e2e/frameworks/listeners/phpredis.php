<?php
// phpredis: its subscribe() lasts as long as the connection, so applications call it in a loop. In: CLUSTER_PORT, or PORT without the cluster protocol;
// HOST; AIDED.
$host = getenv('HOST') ?: '127.0.0.1';
for (;;) {
    try {
        if (getenv('PORT')) {
            $client = new Redis();
            $client->connect($host, (int) getenv('PORT'));
            $client->setOption(Redis::OPT_READ_TIMEOUT, -1);
        } elseif (!isset($client) || getenv('AIDED')) {
            // The aid: a new one each time, which asks the Service again.
            $client = new RedisCluster(null, [$host . ':' . getenv('CLUSTER_PORT')]);
        }
        $client->subscribe(['news'], function ($client, $channel, $message) {
            echo $message, "\n";
        });
        fwrite(STDERR, "subscribe() has ended\n");
    } catch (RedisException | RedisClusterException $error) {
        fwrite(STDERR, $error->getMessage() . "\n");
    }
    usleep(100000);
}
