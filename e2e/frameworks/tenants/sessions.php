<?php
// One visitor's PHP session. The argument names the handler: `redis`, or `memcached`, which uses the binary protocol.

require __DIR__ . '/rounds.php';

[$host, $password] = [getenv('CACHE_HOST'), getenv('CACHE_PASSWORD')];
ini_set('session.save_handler', $argv[1]);
if ($argv[1] === 'redis') {
    session_save_path("tcp://$host:" . getenv('CACHE_PORT') . '?auth[user]=' . TENANT . "&auth[pass]=$password");
} else {
    session_save_path("$host:" . getenv('MEMCACHED_PORT'));
    ini_set('memcached.sess_sasl_username', TENANT);
    ini_set('memcached.sess_sasl_password', $password);
}
// The handlers report failures as warnings.
set_error_handler(fn (int $level, string $message) => throw new ErrorException($message));

$saved = [];
repeat(function (int $number) use (&$saved) {
    session_id('visitor');
    session_start();
    expect($_SESSION, $saved);
    // Every other visit changes nothing, so that the handler only renews the TTL.
    $_SESSION = $visit = ['user' => TENANT, 'cart' => intdiv($number, 2)];
    session_write_close();
    $saved = $visit;
});
