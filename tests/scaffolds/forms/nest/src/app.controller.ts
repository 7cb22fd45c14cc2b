import { Body, Controller, Get, Post } from '@nestjs/common';

@Controller()
export class AppController {
  @Get()
  getHello(): string {
    return '<form method="post"><input name="text"> <button>Save</button></form>';
  }

  @Post()
  save(@Body('text') text: string) {
    return { saved: text };
  }
}
