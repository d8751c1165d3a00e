<?php
// A Laravel application in one file, and its `artisan`: `queue:work` is the worker, and `visit` uses the cache and
// enqueues jobs. As in a new project, the cache is in database 1, and the queue and locks are in database 0.

use Illuminate\Contracts;
use Illuminate\Foundation;
use Illuminate\Support\Facades\{Artisan, Cache, Queue};
use Symfony\Component\Console\{Input\ArgvInput, Output\ConsoleOutput};

require 'Illuminate/autoload.php';
require __DIR__ . '/rounds.php';

class Note implements Contracts\Queue\ShouldQueue
{
    public function __construct(public string $tenant, public int $number)
    {
    }

    public function handle(): void
    {
        say("done $this->tenant $this->number");
    }
}

class Kernel extends Foundation\Console\Kernel
{
    protected $bootstrappers = [
        Foundation\Bootstrap\RegisterFacades::class,
        Foundation\Bootstrap\SetRequestForConsole::class,
        Foundation\Bootstrap\RegisterProviders::class,
        Foundation\Bootstrap\BootProviders::class,
    ];

    protected function commands(): void
    {
        $this->command('visit', fn () => repeat(visit(...)));
    }
}

class Handler extends Foundation\Exceptions\Handler
{
    public function report(Throwable $e): void
    {
        sayError($e);
    }
}

function visit(int $number): void
{
    $job = new Note(TENANT, $number);
    $number % 5 ? Queue::push($job) : Queue::later(2, $job);
    say('enqueued ' . TENANT . " $number");

    $pages = array_fill_keys(['home', 'cart', 'help'], TENANT . " $number");
    Cache::putMany($pages, 600);
    expect(Cache::many(array_keys($pages)), $pages);
    expect(Cache::add('home', 'another', 600), false);

    $lock = Cache::lock("order:$number", 600);
    expect($lock->get(), true);
    expect(Artisan::call('cache:clear'), 0);
    expect(Cache::get('home'), null);
    expect($lock->release(), true);
}

$folder = sys_get_temp_dir() . '/laravel-' . getmypid();
mkdir("$folder/bootstrap/cache", recursive: true);
$app = new Foundation\Application($folder);
$app['env'] = 'production';
$app->instance('config', new Illuminate\Config\Repository([
    'app' => ['providers' => Illuminate\Support\ServiceProvider::defaultProviders()->toArray()],
    'view' => ['paths' => [], 'compiled' => $folder],
    'database' => ['redis' => [
        'client' => 'phpredis',
        'options' => ['prefix' => 'laravel_database_'],
        'default' => ['url' => getenv('CACHE_URI'), 'database' => '0'],
        'cache' => ['url' => getenv('CACHE_URI'), 'database' => '1'],
    ]],
    'cache' => [
        'default' => 'redis',
        'stores' => ['redis' => ['driver' => 'redis', 'connection' => 'cache', 'lock_connection' => 'default']],
    ],
    'queue' => [
        'default' => 'redis',
        'connections' => ['redis' => ['driver' => 'redis', 'queue' => 'default', 'retry_after' => 90]],
        'failed' => ['driver' => 'null'],
    ],
]));
$app->singleton(Contracts\Console\Kernel::class, Kernel::class);
$app->singleton(Contracts\Debug\ExceptionHandler::class, Handler::class);
exit($app->make(Contracts\Console\Kernel::class)->handle(new ArgvInput(), new ConsoleOutput()));
